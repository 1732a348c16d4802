package netns

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"runtime"
	"strconv"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

// Ethernet is a network whose switch is a kernel bridge, so unlike [Network] it injects no faults. The current process
// is one of its hosts and must be isolated (see package isolate).
type Ethernet struct {
	bridge netlink.Link
	hosts  map[string]*Host
	ports  map[string]netlink.Link // bridge ports, by host
}

// NewEthernet creates an IPv4 network.
func NewEthernet() (*Ethernet, error) {
	e := &Ethernet{hosts: map[string]*Host{}, ports: map[string]netlink.Link{}}
	for number := 0; e.bridge == nil; number++ {
		// Without a fixed MAC address, a bridge changes its address as ports are added and removed.
		bridge := &netlink.Bridge{
			Name:         "switch" + strconv.Itoa(number),
			HardwareAddr: net.HardwareAddr{2, 0, 0, 0, 0, 1},
		}
		if err := netlink.LinkAdd(bridge); err == nil {
			e.bridge = bridge
		} else if !errors.Is(err, unix.EEXIST) {
			return nil, fmt.Errorf("create bridge: %w", err)
		}
	}
	return e, configure(e.bridge, e.Address(1))
}

// Address returns the network's nth address. The current process has the first, followed by the hosts.
func (e *Ethernet) Address(n byte) netip.Addr {
	high, low := byte(e.bridge.Attrs().Index>>8), byte(e.bridge.Attrs().Index) // unique to this network
	return netip.AddrFrom4([4]byte{10, 128 + high, low, n})
}

// configure assigns an address to device and brings it up.
func configure(device netlink.Link, address netip.Addr) error {
	a := &netlink.Addr{
		IPNet: &net.IPNet{IP: address.AsSlice(), Mask: net.CIDRMask(address.BitLen()-8, address.BitLen())},
	}
	return errors.Join(netlink.LinkSetUp(device), netlink.AddrAdd(device, a))
}

// Add adds a host with its own network namespace and the device eth0. Only the host's Address and Start methods may be
// used.
func (e *Ethernet) Add(name string) (*Host, error) {
	h := &Host{name: name, address: e.Address(byte(len(e.hosts) + 2)), machine: new(machine)}
	port := fmt.Sprintf("%s-%d", e.bridge.Attrs().Name, len(e.hosts))
	e.hosts[name] = h
	result := make(chan error)
	go func() {
		runtime.LockOSThread() // never unlocked, so the thread exits with the goroutine
		result <- h.buildEthernet(port)
	}()
	if err := <-result; err != nil {
		return nil, fmt.Errorf("create host %s: %w", name, err)
	}
	if err := e.attach(name, port); err != nil {
		return nil, fmt.Errorf("create host %s: %w", name, err)
	}
	return h, nil
}

// attach connects a host's port to the bridge.
func (e *Ethernet) attach(name, port string) (err error) {
	e.ports[name], err = netlink.LinkByName(port)
	if err != nil {
		return err
	}
	return errors.Join(netlink.LinkSetMaster(e.ports[name], e.bridge), netlink.LinkSetUp(e.ports[name]))
}

// buildEthernet moves the calling thread to a new namespace and creates a veth pair whose peer is in the original one.
func (h *Host) buildEthernet(port string) error {
	origNS, err := os.Open("/proc/thread-self/ns/net")
	if err != nil {
		return err
	}
	defer origNS.Close()
	if err := unix.Unshare(unix.CLONE_NEWNET); err != nil {
		return err
	}
	if h.machine.namespace, err = os.Open("/proc/thread-self/ns/net"); err != nil {
		return err
	}
	veth := netlink.NewVeth(netlink.NewLinkAttrs())
	veth.Name, veth.PeerName, veth.PeerNamespace = "eth0", port, netlink.NsFd(origNS.Fd())
	if err := netlink.LinkAdd(veth); err != nil {
		return err
	}
	return errors.Join(configure(veth, h.address), netlink.LinkSetUp(&netlink.Device{Name: "lo"}))
}

// Close removes the network. All processes on its hosts must have exited.
func (e *Ethernet) Close() error {
	err := netlink.LinkDel(e.bridge)
	for _, port := range e.ports {
		err = errors.Join(err, netlink.LinkDel(port)) // synchronously, so the name can be reused
	}
	for _, h := range e.hosts {
		err = errors.Join(err, h.machine.close())
	}
	return err
}
