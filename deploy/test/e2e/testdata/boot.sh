# Turns the sourcing shell into a machine for TestGuides_CommandsSucceed, with the package installed. The shell is the
# init process of its namespaces. $shared is a directory common to all machines that contains the binaries.
set -e # If a mount fails, later steps must not modify the real /etc.
hostname "$machine"
mount -t proc proc /proc
mount -t tmpfs tmpfs /run
mkdir -p /run/systemd/system /run/etc/understudy /run/etc/systemd/system /run/bin /run/lib /run/home
if [ -d /etc/alternatives ]; then cp -R /etc/alternatives /run/etc; fi # Debian finds awk there.
cp "$shared/hosts" /run/etc
ln -s "$monitor" /run/bin/understudy-monitor
cp "$shared"/bin/* "$repository/deploy/test/e2e/testdata/systemctl" /run/bin
mount --bind /run/etc /etc
mount --bind /run/bin /usr/local/bin
mount --bind /run/lib /var/lib
cd /run/home

# unit NAME TYPE SETTINGS COMMAND writes a unit.
unit() {
  printf 'Type=%s\nEnvironmentFile=/etc/understudy/%s.env\nExecStart=%s\n' "$2" "$3" "$4" >"/etc/systemd/system/$1.service"
}
backups=/var/lib/understudy/backups
backup_command=$(sed -z 's/\\\n//g' "$repository/deploy/package/backup.service" | sed -n 's/^ExecStart=//p')
unit understudy-monitor notify monitor "'$monitor' -data /var/lib/understudy/monitor -heartbeat-expiry $expiry"
unit understudy-node notify node "'$node' -data /var/lib/understudy/node"
unit understudy-backup oneshot monitor "mkdir -p $backups; $backup_command"
touch /etc/systemd/system/understudy-backup.timer

# program NAME COMMAND installs a stub for one of the reader's own programs.
program() { printf '#!/bin/sh\n%s\n' "$2" >"/usr/local/bin/$1" && chmod +x "/usr/local/bin/$1"; }

program journalctl 'cat /run/*.log' # The fake systemctl writes all units' logs there.

# wipe resets the machine to its initial state.
wipe() { systemctl stop understudy-monitor understudy-node && rm -rf /etc/understudy/* /var/lib/understudy /etc/systemd/system/*.d; }

primary() { understudy map list | awk '$1 == "default" { print $2 }'; }
set +e
