# Stand-ins for three machines, for test_production.py: each is a folder below $HOME, named by its address, and paths
# have lost their first slash. Nodes and backups are real, and started as their units say. Not here: users, packages,
# confinement, timers, Prometheus.
deploy=$PWD/deploy

ssh() (mkdir -p "$HOME/$1"; cd "$HOME/$1"; shift; eval "$*")
sudo() { "$@"; }
install() { command install "${@:1:3}" "${@:6}"; } # without -g GROUP
journalctl() { cat journal; }
apt-get() { :; }
promtool() { :; }

systemctl() {
  case $* in
    "enable --now kvstore") run_unit kvstore >journal 2>&1 & ;;
    "start kvstore-backup") run_unit kvstore-backup ;;
    "enable --now kvstore-backup.timer" | "restart prometheus") ;;
    *) return 1 ;;
  esac
}

run_unit() (
  unit=$(sed -E "s#/(etc|var)/#$PWD&#g; s#%d#$PWD/etc/kvstore#g
    s#/opt/kvstore/bin/##" "$deploy/systemd/$1.service")
  setting() { sed -n "s/^$1=//p" <<<"$unit"; }
  mkdir -p "var/lib/$(setting StateDirectory)"
  unset "${!KVSTORE_@}"
  export $(setting Environment) $(cat "$(setting EnvironmentFile)")
  eval "exec $(setting ExecStart)"
)
