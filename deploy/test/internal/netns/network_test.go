package netns

import (
	"encoding/binary"
	"io"
	"net/netip"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
)

// fakeTUN replaces a host's TUN device, so that the test sends and receives its packets.
type fakeTUN struct {
	sent chan []byte // packets from the host
	got  chan []byte // packets to the host
}

func (n *fakeTUN) Read(b []byte) (int, error) {
	data, open := <-n.sent
	if !open {
		return 0, io.EOF
	}
	return copy(b, data), nil
}

func (n *fakeTUN) Write(b []byte) (int, error) {
	n.got <- append([]byte(nil), b...)
	return len(b), nil
}

func (n *fakeTUN) Close() error {
	close(n.sent)
	return nil
}

// fixture is a network with the hosts a and b, in virtual time.
type fixture struct {
	*Network
	t    *testing.T
	a, b *fakeTUN
}

func withFixture(t *testing.T, test func(t *testing.T, f *fixture)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		f := &fixture{Network: newNetwork(), t: t}
		f.random = func() float64 { return 0.5 }
		f.a, f.b = f.addHost("a", 1), f.addHost("b", 2)
		t.Cleanup(func() { require.NoError(t, f.Close()) })
		test(t, f)
	})
}

func (f *fixture) addHost(name string, last byte) *fakeTUN {
	c := &fakeTUN{make(chan []byte), make(chan []byte, 100)}
	require.NoError(f.t, f.attach(&Host{name: name, address: netip.AddrFrom4([4]byte{10, 77, 0, last}), tun: c}))
	return c
}

// after waits for d and returns the marks of the packets that c has received.
func (f *fixture) after(d time.Duration, c *fakeTUN) (got []byte) {
	synctest.Sleep(d)
	for {
		select {
		case data := <-c.got:
			got = append(got, data[len(data)-1])
		default:
			return got
		}
	}
}

// ipPacket returns an IPv4 packet whose last byte is mark.
func ipPacket(from, to, mark byte) []byte {
	p := make([]byte, minHeader+1)
	p[0] = 4<<4 | minHeader/4
	copy(p[12:], []byte{10, 77, 0, from})
	copy(p[16:], []byte{10, 77, 0, to})
	p[minHeader] = mark
	return p
}

// segment returns a TCP packet whose last byte is mark.
func segment(from byte, fromPort uint16, to byte, toPort uint16, flags, mark byte) []byte {
	p := append(ipPacket(from, to, 0)[:minHeader], make([]byte, minHeader+1)...)
	p[9] = protoTCP
	tcp := p[minHeader:]
	binary.BigEndian.PutUint16(tcp[0:], fromPort)
	binary.BigEndian.PutUint16(tcp[2:], toPort)
	tcp[13], tcp[minHeader] = flags, mark
	return p
}

func TestLink_DeliversInOrder(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		for i := range byte(5) {
			f.a.sent <- ipPacket(1, 2, i)
		}
		require.Equal(t, []byte{0, 1, 2, 3, 4}, f.after(0, f.b))
		require.Empty(t, f.after(0, f.a))
		require.Equal(t, Traffic{Delivered: 5}, f.Traffic("a", "b"))
		require.Zero(t, f.Traffic("b", "a"))
	})
}

func TestCut_AffectsOneDirection(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.Set("a", "b", Link{Cut: true})
		f.a.sent <- ipPacket(1, 2, 1)
		f.b.sent <- ipPacket(2, 1, 2)
		require.Empty(t, f.after(time.Hour, f.b))
		require.Equal(t, []byte{2}, f.after(0, f.a))
		require.Equal(t, Traffic{Dropped: 1}, f.Traffic("a", "b"))
		f.Heal()
		f.a.sent <- ipPacket(1, 2, 3)
		require.Equal(t, []byte{3}, f.after(0, f.b), "what was cut does not come later")
	})
}

func TestDelay_PreservesOrder(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.SetBoth("a", "b", Link{Delay: time.Second})
		for i := range byte(5) {
			f.a.sent <- ipPacket(1, 2, i)
		}
		require.Empty(t, f.after(999*time.Millisecond, f.b))
		require.Equal(t, []byte{0, 1, 2, 3, 4}, f.after(time.Millisecond, f.b))
		f.Set("a", "b", Link{Delay: 2 * time.Second})
		f.a.sent <- ipPacket(1, 2, 5)
		synctest.Wait()
		f.Set("a", "b", Link{Delay: time.Second})
		f.a.sent <- ipPacket(1, 2, 6)
		require.Equal(t, []byte{6, 5}, f.after(2*time.Second, f.b), "each has the delay of its moment")
	})
}

func TestLink_AppliesProbabilities(t *testing.T) {
	for name, test := range map[string]struct {
		link Link
		got  []byte
	}{
		"no loss":      {Link{Loss: 0.5}, []byte{1}},
		"loss":         {Link{Loss: 0.6}, nil},
		"no duplicate": {Link{Duplicate: 0.5}, []byte{1}},
		"duplicate":    {Link{Duplicate: 0.6}, []byte{1, 1}},
		"late":         {Link{Reorder: 0.5, Delay: time.Second}, nil},
		"overtaking":   {Link{Reorder: 0.6, Delay: time.Second}, []byte{1}},
		"doubly late":  {Link{Duplicate: 0.6, Delay: time.Second}, nil},
	} {
		t.Run(name, func(t *testing.T) {
			withFixture(t, func(t *testing.T, f *fixture) {
				f.Set("a", "b", test.link)
				f.a.sent <- ipPacket(1, 2, 1)
				require.Equal(t, test.got, f.after(0, f.b))
				want := 1
				if test.link.Duplicate > 0.5 {
					want = 2
				}
				if test.link.Loss > 0.5 {
					want = 0
				}
				require.Equal(t, want, f.Traffic("a", "b").Delivered)
			})
		})
	}
}

func TestAbandon_DropsExistingFlows(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		const syn, ack = flagSYN, flagACK
		f.a.sent <- segment(1, 1000, 2, 80, syn, 1)
		require.Len(t, f.after(0, f.b), 1)
		f.b.sent <- segment(2, 80, 1, 1000, syn|ack, 2)
		require.Len(t, f.after(0, f.a), 1)
		f.Abandon("a", "b")
		f.a.sent <- segment(1, 1000, 2, 80, ack, 3)
		f.b.sent <- segment(2, 80, 1, 1000, ack, 4)
		require.Empty(t, f.after(0, f.a))
		require.Empty(t, f.after(0, f.b))
		f.b.sent <- segment(2, 1000, 1, 80, syn, 5)
		require.Equal(t, []byte{5}, f.after(0, f.a))
		f.a.sent <- segment(1, 80, 2, 1000, syn|ack, 6)
		f.a.sent <- ipPacket(1, 2, 7)
		require.Equal(t, []byte{6, 7}, f.after(0, f.b), "a new connection passes, and what is no connection")
		f.Heal()
		f.a.sent <- segment(1, 1000, 2, 80, ack, 8)
		require.Empty(t, f.after(0, f.b), "for ever")
	})
}

func TestNetwork_DropsUnroutablePackets(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		for _, data := range [][]byte{nil, {4 << 4}, ipPacket(1, 9, 1), ipPacket(1, 1, 1), append([]byte{6 << 4}, make([]byte, 60)...)} {
			f.a.sent <- data
		}
		require.Empty(t, f.after(0, f.a))
		require.Empty(t, f.after(0, f.b))
		require.Zero(t, f.Traffic("a", "b"))
	})
}

func TestNetwork_RejectsMisuse(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		require.PanicsWithValue(t, `netns: no link from "a" to "c"`, func() { f.Set("a", "c", Link{}) })
		require.PanicsWithValue(t, `netns: no link from "a" to "a"`, func() { f.SetBoth("a", "a", Link{}) })
		require.EqualError(t, f.attach(&Host{name: "a"}), "host a already exists")
	})
}

func FuzzParse(f *testing.F) {
	f.Add(ipPacket(1, 2, 3))
	f.Add(segment(1, 1000, 2, 80, flagSYN, 0))
	f.Add([]byte{4<<4 | 15, 19: 0})
	f.Fuzz(func(t *testing.T, data []byte) {
		p, ok := parse(data)
		if !ok {
			require.Zero(t, p)
			return
		}
		require.True(t, p.from.Is4() && p.to.Is4())
		require.False(t, p.syn && !p.tcp)
		reply := packet{from: p.to, to: p.from, fromPort: p.toPort, toPort: p.fromPort}
		require.Equal(t, p.flow(), reply.flow())
	})
}
