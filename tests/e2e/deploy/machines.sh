# Shell functions that simulate three machines for test_production.py. Each machine is a directory below $HOME, named
# after its address, and absolute paths are made relative to it. Nodes and backups are real processes, started from
# their systemd units. Users, packages, sandboxing, timers and Prometheus are not simulated.
deploy=$PWD/deploy

ssh() (mkdir -p "$HOME/$1"; cd "$HOME/$1"; shift; eval "$*")
sudo() { "$@"; }
install() { command install "${@:1:3}" "${@:6}"; } # without -g GROUP
journalctl() { cat journal; }
apt-get() { :; }
promtool() { :; }

systemctl() {
  case $* in
    "enable --now kvstore" | "enable --now kvstore@"*) start_unit $3 ;;
    "restart kvstore"*)
      for unit in "${@:2}"; do kill $(cat $unit.pid); done
      for unit in "${@:2}"; do flock var/lib/${unit/@/-}/lock true && start_unit $unit; done ;;
    "start kvstore-backup") run_unit kvstore-backup ;;
    "enable --now kvstore-backup.timer" | "restart prometheus") ;;
    *) return 1 ;;
  esac
}

start_unit() { run_unit $1 >>journal 2>&1 & }

run_unit() (
  echo $BASHPID >$1.pid
  unit=$(sed -E "s#/(etc|var)/#$PWD&#g; s#%d#$PWD/etc/kvstore#g; s#%i#${1#*@}#g
    s#/opt/kvstore/bin/##" "$deploy/systemd/${1/@*/@}.service")
  setting() { sed -n "s/^$1=//p" <<<"$unit"; }
  mkdir -p "var/lib/$(setting StateDirectory)"
  unset "${!KVSTORE_@}"
  export $(setting Environment) $(setting EnvironmentFile | sed 's/^-//' | xargs cat)
  eval "exec $(setting ExecStart)"
)
