package replica

import (
	"bufio"
	"encoding/json"
	"fmt"
	"net"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/appnode/internal/journal"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/frame"
	"understudy.example/pkg/transport/wire"
)

// fakePeer is a test-controlled end of a replication stream.
type fakePeer struct {
	t    *testing.T
	conn net.Conn
	in   *bufio.Reader
}

// openStream opens a replication stream to m.
func openStream(t *testing.T, f *fixture, m *member) *fakePeer {
	conn := f.dialStream(m)
	t.Cleanup(func() { _ = conn.Close() })
	in := bufio.NewReader(conn)
	res, err := http.ReadResponse(in, nil)
	require.NoError(t, err)
	require.Equal(t, http.StatusSwitchingProtocols, res.StatusCode)
	return &fakePeer{t, conn, in}
}

func (p *fakePeer) send(b []byte) {
	_, err := p.conn.Write(b)
	require.NoError(p.t, err)
}

func (p *fakePeer) next() (frame.Header, []byte) {
	require.NoError(p.t, p.conn.SetReadDeadline(time.Now().Add(5*time.Second)))
	h, payload, err := frame.Read(p.in, nil)
	require.NoError(p.t, err)
	return h, payload
}

// requireRejected expects a reject frame with code, after which the peer closes the connection.
func (p *fakePeer) requireRejected(code problem.Code) rejectMessage {
	h, payload := p.next()
	require.Equal(p.t, frameReject, h.Type)
	var m rejectMessage
	require.NoError(p.t, json.Unmarshal(payload, &m))
	require.Equal(p.t, code, m.Code, m.Detail)
	p.requireClosed()
	return m
}

func (p *fakePeer) requireClosed() {
	require.NoError(p.t, p.conn.SetReadDeadline(time.Now().Add(5*time.Second)))
	for {
		if _, _, err := frame.Read(p.in, nil); err != nil {
			var netErr net.Error
			require.NotErrorAs(p.t, err, &netErr, "the peer must close the connection")
			return
		}
	}
}

func newHello(m *member) helloMessage {
	return helloMessage{V: wire.Format, Cluster: testCluster, UUID: m.dir.UUID(), Incarnation: m.dir.Incarnation(), Name: m.name}
}

func TestHandshake_RejectsInvalidHello(t *testing.T) {
	for _, test := range []struct {
		name   string
		epoch  protocol.Epoch
		change func(*helloMessage)
		code   problem.Code
	}{
		{"of another cluster", 1, func(h *helloMessage) { h.Cluster = "other" }, problem.WrongCluster},
		{"of another map", 1, func(h *helloMessage) { h.Map = 7 }, problem.WrongCluster},
		{"of another release", 1, func(h *helloMessage) { h.V = 99 }, problem.UnsupportedVersion},
		{"of an unknown node", 1, func(h *helloMessage) { h.UUID = "somebody" }, problem.NotPrimary},
		{"of an earlier epoch", 0, func(*helloMessage) {}, problem.StaleVersion},
		{"of a later epoch", 9, func(*helloMessage) {}, problem.NotPrimary},
	} {
		t.Run(test.name, func(t *testing.T) {
			withPair(t, func(t *testing.T, f *fixture, a, b *member) {
				b.crash()
				peer := openStream(t, f, a)
				h := newHello(b)
				test.change(&h)
				peer.send(encodeJSON(frameHello, test.epoch, h))
				peer.requireRejected(test.code)
				require.True(t, a.replica.Status().Serving)
			})
		})
	}
}

// A primary of an earlier epoch learns from a standby's hello that it has been deposed.
func TestHandshake_NewerConfigDeposesPrimary(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		b.crash()
		f.registry.setPartitioned("a", true)
		config := a.replica.MapConfig()
		config.Version, config.Epoch, config.Primary = config.Version+1, config.Epoch+1, b.incarnation()
		h := newHello(b)
		h.Config = &config
		peer := openStream(t, f, a)
		peer.send(encodeJSON(frameHello, config.Epoch, h))
		peer.requireClosed()
		f.eventually("it is deposed", func() bool { return a.replica.Status().Role == protocol.RoleStandby })
		require.Equal(t, config.Epoch, a.replica.Status().Epoch)
	})
}

// The worst that a peer's input can cause is the closing of its connection.
func TestStream_ClosesOnProtocolViolation(t *testing.T) {
	number := func(t frame.Type, n uint64) []byte { return frame.AppendUint64(nil, t, 1, n) }
	for _, test := range []struct {
		name  string
		frame []byte
	}{
		{"acknowledges what was never sent", number(frameAck, 1<<40)},
		{"an acknowledgement without a number", frame.Append(nil, frameAck, 1, nil)},
		{"an unknown type", number(77, 1)},
		{"a frame that is too long", frame.AppendHeader(nil, frameAck, 1, frame.MaxPayload+1)},
		{"a second hello", encodeJSON(frameHello, 1, helloMessage{})},
		{"records for the primary", frame.Append(nil, frameRecords, 1, []byte("records"))},
	} {
		t.Run(test.name, func(t *testing.T) {
			withPair(t, func(t *testing.T, f *fixture, a, b *member) {
				b.crash()
				f.registry.waitInSync("a")
				peer := openStream(t, f, a)
				peer.send(encodeJSON(frameHello, 1, newHello(b)))
				h, _ := peer.next()
				require.Equal(t, frameWelcome, h.Type)
				peer.send(test.frame)
				peer.requireClosed()
				a.write("k", "v")
			})
		})
	}
}

// Impossible epoch boundaries are rejected before they can cause a truncation.
func TestHandshake_RejectsInvalidBoundaries(t *testing.T) {
	for _, bounds := range [][]protocol.Boundary{
		{{Epoch: 1, First: 1 << 62}},
		{{Epoch: 1, First: 0}},
		{{Epoch: 5, First: 9}, {Epoch: 1, First: 30}, {Epoch: 1, First: 40}},
	} {
		withPair(t, func(t *testing.T, f *fixture, a, b *member) {
			b.crash()
			f.registry.waitInSync("a")
			peer := openStream(t, f, a)
			h := newHello(b)
			h.Last, h.Boundaries = 1<<60, bounds
			peer.send(encodeJSON(frameHello, 1, h))
			peer.requireRejected(problem.BadRequest)
			a.write("k", "v")
		})
	}
}

// A connection that sends nothing is closed.
func TestHandshake_TimesOutWithoutHello(t *testing.T) {
	withPair(t, func(t *testing.T, f *fixture, a, b *member) {
		peer := openStream(t, f, a)
		start := time.Now()
		peer.requireClosed()
		require.Equal(t, helloTimeout, time.Since(start))
	})
}

// fakePrimary returns a function that serves a standby in place of its primary.
func fakePrimary(t *testing.T, handle func(peer *fakePeer)) func(f *fixture, b *member) {
	return func(f *fixture, b *member) {
		host := f.net.Host("a")
		ln, err := host.Listen(t.Context(), "a:1")
		require.NoError(t, err)
		done := make(chan struct{})
		go func() {
			defer close(done)
			for {
				conn, err := ln.Accept()
				if err != nil {
					return
				}
				in := bufio.NewReader(conn)
				if _, err := http.ReadRequest(in); err == nil {
					peer := &fakePeer{t, conn, in}
					_, _ = conn.Write([]byte("HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: " + StreamProtocol + "\r\n\r\n"))
					if _, _, err := frame.Read(in, nil); err == nil { // the standby's hello
						handle(peer)
					}
				}
				_ = conn.Close()
			}
		}()
		t.Cleanup(func() { _ = ln.Close(); <-done })
	}
}

// The worst that a misbehaving primary can cause is that the standby does not follow it.
func TestStandby_RejectsMisbehavingPrimary(t *testing.T) {
	welcome := func(commonEnd protocol.Seq) []byte {
		return encodeJSON(frameWelcome, 1, welcomeMessage{V: wire.Format, CommonEnd: commonEnd})
	}
	for _, test := range []struct {
		name   string
		frames func(last protocol.Seq) [][]byte
	}{
		{"a welcome beyond the end", func(last protocol.Seq) [][]byte { return [][]byte{welcome(last + 10)} }},
		{"a welcome below what is committed", func(protocol.Seq) [][]byte { return [][]byte{welcome(0)} }},
		{"a welcome of another epoch", func(last protocol.Seq) [][]byte {
			return [][]byte{encodeJSON(frameWelcome, 9, welcomeMessage{V: wire.Format, CommonEnd: last})}
		}},
		{"a welcome with invalid JSON", func(protocol.Seq) [][]byte { return [][]byte{frame.Append(nil, frameWelcome, 1, []byte("{"))} }},
		{"malformed records", func(last protocol.Seq) [][]byte {
			return [][]byte{welcome(last), frame.Append(nil, frameRecords, 1, []byte("not a record"))}
		}},
		{"no records at all", func(last protocol.Seq) [][]byte {
			return [][]byte{welcome(last), frame.Append(nil, frameRecords, 1, nil)}
		}},
		{"records out of sequence", func(last protocol.Seq) [][]byte {
			return [][]byte{welcome(last), frame.Append(nil, frameRecords, 1, epochStartAt(protocol.Position{Epoch: 1, Seq: last + 5}))}
		}},
		{"records of a later epoch", func(last protocol.Seq) [][]byte {
			return [][]byte{welcome(last), frame.Append(nil, frameRecords, 1, epochStartAt(protocol.Position{Epoch: 7, Seq: last + 1}))}
		}},
		{"a confirm of another epoch", func(last protocol.Seq) [][]byte {
			return [][]byte{welcome(last), frame.AppendUint64(nil, frameConfirm, 2, 1)}
		}},
		{"a commit seq of the wrong size", func(last protocol.Seq) [][]byte {
			return [][]byte{welcome(last), frame.Append(nil, frameCommit, 1, []byte{1})}
		}},
		{"a rejection with invalid JSON", func(protocol.Seq) [][]byte { return [][]byte{frame.Append(nil, frameReject, 1, []byte("{"))} }},
	} {
		t.Run(test.name, func(t *testing.T) {
			withPair(t, func(t *testing.T, f *fixture, a, b *member) {
				a.write("k", "v")
				f.requireSameState(a, b)
				before := b.replica.Status()
				a.crash()
				calls := 0
				fakePrimary(t, func(peer *fakePeer) {
					calls++
					for _, data := range test.frames(before.Position.Seq) {
						_, _ = peer.conn.Write(data)
					}
					for {
						h, _, err := frame.Read(peer.in, nil)
						if err != nil {
							return // The standby closed the connection.
						}
						if h.Type == frameConfirmed {
							calls = -1 << 20
						}
					}
				})(f, b)
				synctest.Sleep(time.Second)
				require.Positive(t, calls, "the standby must connect but never confirm")
				after := b.replica.Status()
				require.Equal(t, before.Position, after.Position)
				require.Equal(t, before.Commit, after.Commit)
				require.NoError(t, b.replica.CheckAlive())
				f.net.Crash("a")
			})
		})
	}
}

func epochStartAt(p protocol.Position) []byte {
	return journal.AppendRecord(nil, &journal.Record{Epoch: p.Epoch, Seq: p.Seq, Kind: journal.EpochStart})
}

// The standby receives the largest record even if the transfer takes several seconds.
func TestStream_SendsLargestRecordOverSlowLink(t *testing.T) {
	testsize.FullOnly(t)
	for _, rate := range []int{20 << 20, 2 << 20, 512 << 10} {
		t.Run(fmt.Sprint(rate), func(t *testing.T) {
			withFixture(t, nil, func(t *testing.T, f *fixture) {
				f.sizeShift = 12
				f.addMember("a")
				f.addMember("b")
				a, b := f.member("a"), f.member("b")
				f.registry.promote("a")
				f.registry.waitInSync("a", "b")
				f.net.SetLink("a", "b", memnet.Link{Rate: rate})
				f.net.SetLink("b", "a", memnet.Link{Rate: rate})
				txn := &kv.Txn{}
				for i := range 5 {
					txn.Then = append(txn.Then, kv.Op{Kind: kv.OpPut, Key: fmt.Sprint(i), Value: strings.Repeat("x", kv.MaxValue)})
				}
				require.NoError(t, (<-a.sendAsync(txn)).err)
				f.registry.waitInSync("a", "b")
				f.requireSameState(a, b)
			})
		})
	}
}
