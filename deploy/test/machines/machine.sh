# Simulated machines. ./run sources this file inside its namespaces. Each machine has a copy-on-write overlay of the
# host's root file system, its own PID, cgroup and network namespaces, and systemd.

declare -A init # PID of each machine's systemd

# make_network connects this script, as 10.0.0.9, to an isolated bridge. By default a bridge takes the lowest MAC address
# of its ports, so replacing one machine could cut the others off from the bucket until their ARP entries expired.
make_network() {
  mount -t tmpfs tmpfs /run # ip netns stores its names there
  ip link set lo up
  ip link add switch address 02:00:00:00:00:09 up type bridge
  ip address add 10.0.0.9/24 dev switch
}

# make_machine NAME creates a machine with no address and none of the host's services. It replaces any existing
# machine of that name, which must be powered off.
make_machine() {
  local disk=/run/machines/$1
  if [ -e "$disk" ]; then
    ip link delete "$1"
    ip netns delete "$1"
    ip neighbour flush dev switch
    umount --recursive "$disk/root"
    rm -rf "$disk"
  fi
  mkdir -p "$disk"/{changes,work,root}
  mount -t overlay overlay -o "lowerdir=/,upperdir=$disk/changes,workdir=$disk/work" "$disk/root"
  chroot "$disk/root" bash -c 'rm -rf /{etc,lib}/systemd/{system/*.{wants,requires},system-generators} /{etc,var/lib}/understudy /etc/{machine-id,hostname}
    rm -f /etc/dpkg/dpkg.cfg.d/* # they may preselect answers to dpkg prompts
    mkdir /etc/systemd/system/sysinit.target.wants
    ln -s /lib/systemd/system/systemd-journald.service /etc/systemd/system/sysinit.target.wants/'
  tr -d - </proc/sys/kernel/random/uuid >"$disk/root/etc/machine-id"
  echo "$1" >"$disk/root/etc/hostname"
  cp "$packages"/*.deb "$disk/root/srv/"
  ip netns add "$1"
  ip link add "$1" master switch type veth peer name eth0 netns "$1"
  ip -n "$1" link set eth0 up
}

# become_init NAME runs as a machine's init process. Kernel settings are mounted read-only.
become_init() {
  cd "/run/machines/$1/root"
  mount -t proc proc proc
  mount --bind -o ro proc/sys proc/sys
  mount -t sysfs -o ro sysfs sys
  mount -t cgroup2 cgroup2 sys/fs/cgroup
  mount -t tmpfs tmpfs tmp
  mount -t tmpfs -o mode=755 tmpfs run
  mount -t tmpfs -o mode=755 tmpfs dev
  cp -a /dev/{null,zero,full,random,urandom,tty} dev/
  mkdir dev/pts dev/shm
  mount -t devpts -o newinstance devpts dev/pts
  ln -s pts/ptmx dev/ptmx
  pivot_root . mnt
  umount --lazy /mnt
  mount --make-rshared /
  exec env -i container=other /lib/systemd/systemd --unit=multi-user.target
}
export -f become_init

power_on() {
  local group
  group=$(mktemp -d "$cgroup/$1.XXXX")
  ip link set "$1" up
  (
    echo $BASHPID >"$group/cgroup.procs"
    exec nsenter --net="/run/netns/$1" unshare --pid --fork --mount --cgroup --uts --ipc bash -ec "become_init $1"
  ) >>"$work/$1.console" 2>&1 &
  local parent=$!
  disown
  await "$1 has booted" booted "$1" $parent
}

booted() { init[$1]=$(pgrep --parent "$2" --exact systemd) && on "$1" systemctl is-active basic.target; }

# power_off NAME takes the link down first, so that other machines do not see connections close.
power_off() {
  ip link set "$1" down
  kill -KILL "${init[$1]}"
  await "$1 is off" test ! -e "/proc/${init[$1]}"
  unset "init[$1]"
}

# shut_down NAME stops all units in order, as the poweroff command does. The machine's log survives.
shut_down() {
  on "$1" 'mkdir -p /var/log/journal; journalctl --flush'
  kill -RTMIN+4 "${init[$1]}"
  await "$1 is off" test ! -e "/proc/${init[$1]}"
  ip link set "$1" down
  unset "init[$1]"
}

power_off_all() { for m in "${!init[@]}"; do power_off "$m"; done; }

# on NAME COMMAND runs a shell command on a machine as root, in the directory containing the packages.
on() { nsenter --target "${init[$1]}" --all env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin bash -ec "cd /srv; ${*:2}"; }
