package netns

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"runtime"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"
)

const (
	// tunNamePattern is the device name pattern. The kernel substitutes the lowest free number.
	tunNamePattern = "tun%d"
	// tunQueueLen is the length of a host's transmit queue. The kernel's default of 500 drops packets under CPU load,
	// because the switch runs in user space.
	tunQueueLen = 10_000
)

// networks counts the networks of this process, which take turns with 256 subnets. The sockets of a closed network still
// retransmit for a while, so a network that got the same subnet right away would receive their packets.
var networks atomic.Uint32

// machine holds a host's kernel resources.
type machine struct {
	namespace *os.File // the network namespace
	control   *os.File // a socket in the namespace, for device ioctls
	device    string
}

// New creates a network whose only host is Client, the current process. The process must be isolated (see package
// isolate), because a TUN device is created in its namespace. At most 256 networks can be open at a time.
func New() (*Network, error) {
	used, err := net.InterfaceAddrs()
	if err != nil {
		return nil, fmt.Errorf("create network: %w", err)
	}
	first, err := nextClientAddress(&networks, used)
	if err != nil {
		return nil, fmt.Errorf("create network: %w", err)
	}

	n := newNetwork()
	h := &Host{name: Client}
	n.subnet = netip.PrefixFrom(first, 24).Masked()
	if err := h.build(first); err != nil {
		n.delayed.close()
		return nil, fmt.Errorf("create network: %w", err)
	}
	return n, n.attach(h)
}

// nextClientAddress advances counter to a subnet whose first address is not in use, and returns that address.
func nextClientAddress(counter *atomic.Uint32, used []net.Addr) (netip.Addr, error) {
	for range 256 {
		address := netip.AddrFrom4([4]byte{10, 77, byte(counter.Add(1)), 1})
		if !slices.ContainsFunc(used, func(a net.Addr) bool { return a.String() == address.String()+"/24" }) {
			return address, nil
		}
	}
	return netip.Addr{}, errors.New("too many networks (max 256)")
}

// Add adds a host with its own network namespace.
func (n *Network) Add(name string) (*Host, error) {
	n.mu.Lock()
	address := n.subnet.Addr().As4()
	address[3] = byte(len(n.names) + 1)
	n.mu.Unlock()
	h := &Host{name: name}
	result := make(chan error)
	go func() {
		runtime.LockOSThread() // never unlocked, so the thread exits with the goroutine
		err := unix.Unshare(unix.CLONE_NEWNET)
		if err == nil {
			err = h.build(netip.AddrFrom4(address))
		}
		result <- err
	}()
	if err := <-result; err != nil {
		return nil, fmt.Errorf("create host %s: %w", name, err)
	}
	return h, n.attach(h)
}

// build creates the host's device in the calling thread's namespace.
func (h *Host) build(address netip.Addr) (err error) {
	m := &machine{}
	h.machine = m
	defer func() {
		if err != nil {
			err = errors.Join(err, m.close())
		}
	}()
	if m.namespace, err = os.Open("/proc/thread-self/ns/net"); err != nil {
		return err
	}
	fd, err := unix.Socket(unix.AF_INET, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return fmt.Errorf("create socket: %w", err)
	}
	m.control = os.NewFile(uintptr(fd), "control")
	tun, device, err := openTUN()
	if err != nil {
		return err
	}
	m.device = device
	if err := m.configure(address); err != nil {
		return errors.Join(err, tun.Close())
	}
	h.address = address
	h.tun = tun
	return nil
}

// configure assigns the device's address and brings up the device and the loopback interface.
func (m *machine) configure(address netip.Addr) error {
	return errors.Join(
		m.ioctl(unix.SIOCSIFADDR, m.device, func(r *unix.Ifreq) error { return r.SetInet4Addr(address.AsSlice()) }),
		m.ioctl(unix.SIOCSIFNETMASK, m.device, func(r *unix.Ifreq) error { return r.SetInet4Addr([]byte{255, 255, 255, 0}) }),
		m.ioctl(unix.SIOCSIFTXQLEN, m.device, func(r *unix.Ifreq) error { r.SetUint32(tunQueueLen); return nil }),
		m.setUp("lo", true),
		m.setUp(m.device, true),
	)
}

// openTUN creates a TUN device in the calling thread's namespace.
func openTUN() (tun *os.File, device string, err error) {
	const path = "/dev/net/tun"
	fd, err := unix.Open(path, unix.O_RDWR|unix.O_CLOEXEC|unix.O_NONBLOCK, 0)
	if err != nil {
		return nil, "", fmt.Errorf("open %s: %w", path, err)
	}
	request, err := unix.NewIfreq(tunNamePattern)
	if err == nil {
		request.SetUint16(unix.IFF_TUN | unix.IFF_NO_PI)
		err = unix.IoctlIfreq(fd, unix.TUNSETIFF, request)
	}
	if err != nil {
		return nil, "", errors.Join(fmt.Errorf("create TUN device: %w", err), unix.Close(fd))
	}
	return os.NewFile(uintptr(fd), path), request.Name(), nil
}

func (m *machine) setUp(device string, up bool) error {
	return m.ioctl(unix.SIOCSIFFLAGS, device, func(r *unix.Ifreq) error {
		if up {
			r.SetUint16(unix.IFF_UP)
		}
		return nil
	})
}

// ioctl performs an ioctl on a device in the machine's namespace.
func (m *machine) ioctl(op uint, device string, fill func(*unix.Ifreq) error) error {
	request, err := unix.NewIfreq(device)
	if err != nil {
		return err
	}
	if err := fill(request); err != nil {
		return err
	}
	if err := unix.IoctlIfreq(int(m.control.Fd()), op, request); err != nil {
		return fmt.Errorf("configure %s: %w", device, err)
	}
	return nil
}

// SetUp brings the host's network device up or down. While it is down, the host's processes get errors immediately,
// unlike during a partition.
func (h *Host) SetUp(up bool) error { return h.machine.setUp(h.machine.device, up) }

// Start starts a command on the host.
func (h *Host) Start(cmd *exec.Cmd) error { return h.enter(cmd.Start) }

// enter calls fn on a thread in the host's namespace.
func (h *Host) enter(fn func() error) (err error) {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	origNS, err := os.Open("/proc/thread-self/ns/net")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, origNS.Close()) }()
	if err := unix.Setns(int(h.machine.namespace.Fd()), unix.CLONE_NEWNET); err != nil {
		return fmt.Errorf("enter host %s: %w", h.name, err)
	}
	err = fn()
	if restoreErr := unix.Setns(int(origNS.Fd()), unix.CLONE_NEWNET); restoreErr != nil {
		panic(fmt.Sprintf("netns: failed to restore network namespace after entering host %s: %v", h.name, restoreErr))
	}
	return err
}

// sleepPrecisely sleeps for d, which must be positive, on a kernel timer.
func sleepPrecisely(d time.Duration) error {
	fd, err := unix.TimerfdCreate(unix.CLOCK_MONOTONIC, unix.TFD_CLOEXEC|unix.TFD_NONBLOCK)
	if err != nil {
		return err
	}
	timer := os.NewFile(uintptr(fd), "timer")
	defer timer.Close()

	if err := unix.TimerfdSettime(fd, 0, &unix.ItimerSpec{Value: unix.NsecToTimespec(int64(d))}, nil); err != nil {
		return err
	}
	_, err = timer.Read(make([]byte, 8))
	return err
}

func (m *machine) close() error {
	if m == nil {
		return nil
	}
	var errs []error
	for _, f := range []*os.File{m.namespace, m.control} {
		if f != nil {
			errs = append(errs, f.Close())
		}
	}
	return errors.Join(errs...)
}
