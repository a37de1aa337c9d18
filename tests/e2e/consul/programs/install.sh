#!/bin/sh
# Installs the programs that the tests in this directory run, unless they are already installed. It writes to .compat
# in the current directory, and the tests find the programs in .compat/bin.
#
#   install.sh rclone  installs only rclone, for the test of the backup guide
#   install.sh quick   installs rclone, Consul, OpenTofu and Traefik
#   install.sh vault   installs Consul and Vault
#   install.sh all     installs the programs of quick and vault, PostgreSQL and Patroni
set -eu
umask 022

is_installed() {
  [ -x ".compat/bin/$1" ] || command -v "$1" >/dev/null
}

# PostgreSQL refuses to run as root, so root runs it as the user nobody, who must be able to reach the programs.
postgres_user_can_run() {
  [ "$(id -u)" -ne 0 ] || setpriv --reuid nobody --regid "$(id -g nobody)" --clear-groups test -x "$1"
}

is_installed_for_postgres_user() {
  [ -x ".compat/bin/$1" ] || { is_installed "$1" && postgres_user_can_run "$(command -v "$1")"; }
}

# If the user nobody cannot enter this directory, as under /root, .compat becomes a link to a directory in /var/tmp.
create_directory() {
  if [ -d .compat ]; then
    return
  fi
  rm -f .compat
  if postgres_user_can_run "$(pwd -P)"; then
    mkdir .compat
  else
    directory=$(mktemp -d /var/tmp/kvstore-compat.XXXXXX)
    chmod 755 "$directory"
    ln -s "$directory" .compat
  fi
}

# Installs a conda-forge package into an environment of the same name. An interrupted installation is replaced.
install_package() {
  if ! command -v micromamba >/dev/null; then
    echo "micromamba is not installed, so $1 cannot be installed from conda-forge." \
      "Install micromamba, or install $1 yourself and put it on PATH." >&2
    exit 1
  fi
  echo "installing $1 from conda-forge"
  rm -rf "${compat:?}/$1"
  micromamba create --quiet --yes --prefix "$compat/$1" --override-channels --channel conda-forge "$1"
}

# Links the programs $2... of the environment $1 into .compat/bin.
link_programs() {
  environment=$1
  shift
  for program; do
    ln -sf "../$environment/bin/$program" "$compat/bin/$program"
  done
}

# Installs the conda-forge package $1, unless its program $2 is already installed.
install_if_missing() {
  if ! is_installed "$2"; then
    install_package "$1"
    link_programs "$1" "$2"
  fi
}

# The environment uses a Python from conda-forge if the usual one is out of reach for that user, or has no pip.
install_patroni() {
  python=$("${PYTHON:-python3}" -c 'import os, sys; print(os.path.realpath(sys.executable))')
  if ! postgres_user_can_run "$python" || ! "$python" -c 'import ensurepip' 2>/dev/null; then
    install_package python
    python=$compat/python/bin/python
  fi
  echo "installing Patroni from PyPI"
  "$python" -m venv --clear "$compat/patroni"
  "$compat/patroni/bin/python" -m pip --disable-pip-version-check install --quiet 'patroni[consul,psycopg3]'
  link_programs patroni patronictl patroni
}

case ${1:-} in
  rclone | quick | vault | all) ;;
  *) echo "Usage: $0 rclone|quick|vault|all" >&2; exit 2 ;;
esac

create_directory
compat=$(cd .compat && pwd -P)
mkdir -p "$compat/bin"
[ "$1" = vault ] || install_if_missing rclone rclone
[ "$1" != rclone ] || exit 0
install_if_missing consul consul
if [ "$1" != vault ]; then
  install_if_missing opentofu tofu
  install_if_missing traefik traefik
fi
if [ "$1" != quick ]; then
  install_if_missing vault vault
fi
if [ "$1" = all ]; then
  if ! is_installed_for_postgres_user postgres; then
    install_package postgresql
    link_programs postgresql postgres
  fi
  is_installed_for_postgres_user patroni || install_patroni
fi
