package rpc

import (
	"context"
	"encoding/binary"
	"net/http"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/quota"
	"understudy.example/pkg/testkit/grants"
	"understudy.example/pkg/testkit/memnet"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/frame"
)

func smallLedger() *quota.Ledger {
	return quota.NewLedger(quota.LimitsFor(256<<20, 1024), access.CallerFromContext)
}

// withMembers is like withFixture, but connects two cluster members with the quotas of a small machine. The users ann
// and ben may write only to map 0. userCtx returns the request context for a user.
func withMembers(t *testing.T, fn func(t *testing.T, f *fixture, userCtx func(user string) context.Context)) {
	member := access.Peer{Encrypted: true, Role: access.RoleMonitor, Name: "m1"}
	users := new(access.Users)
	users.Set(protocol.Users{Version: 1, List: []protocol.User{
		{Name: "ann", Grants: grants.OneMap(protocol.PermWrite, 0)}, {Name: "ben", Grants: grants.OneMap(protocol.PermWrite, 0)},
	}})
	withHandler(t, func(f *fixture) http.Handler {
		f.clientLedger, f.serverLedger = smallLedger(), smallLedger()
		services := Services{Local: f.service, Any: f.service, CheckServing: f.service.CheckServing, Users: users}
		f.server = NewServer(services, f.serverLedger, zerolog.Nop())
		return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			f.server.ServeHTTP(w, r.WithContext(access.WithPeer(r.Context(), member)))
		})
	}, func(t *testing.T, f *fixture) {
		f.connect(1)
		fn(t, f, func(user string) context.Context {
			ctx, err := access.WithForwardedUser(access.WithPeer(t.Context(), member), user)
			require.NoError(t, err)
			return ctx
		})
	})
}

func TestQuota_IsolatesUsersOnSharedConnection(t *testing.T) {
	for name, tc := range map[string]struct{ size, fit int }{
		"calls": {1, 1024},
		"bytes": {1 << 20, 27},
	} {
		t.Run(name, func(t *testing.T) {
			withMembers(t, func(t *testing.T, f *fixture, userCtx func(string) context.Context) {
				stuck := f.service.blockStuckKey()
				for range tc.fit {
					go func() { _ = f.put(userCtx("ann"), "stuck", pattern(tc.size)) }()
				}
				synctest.Wait()
				require.EqualValues(t, tc.fit, stuck.Load())
				err := f.put(userCtx("ann"), "k", pattern(tc.size))
				require.ErrorIs(t, err, ErrNotSent)
				require.ErrorIs(t, err, ErrNoMemory)
				require.ErrorContains(t, err, "quota exceeded for user ann")
				require.NoError(t, f.put(userCtx("ben"), "k", pattern(tc.size)))
				require.NoError(t, f.put(userCtx(protocol.RootUser), "k", pattern(tc.size)))
				require.NoError(t, f.CheckServing(t.Context()))
			})
		})
	}
}

func TestQuota_ChargesPollsAsWatches(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.serveFeed()
		for i := range 4 { // the quota is three watches
			w, err := f.Watch(t.Context(), &kv.WatchRequest{Key: "a", After: 2})
			if i == 3 {
				require.ErrorIs(t, err, ErrNoMemory)
				break
			}
			require.NoError(t, err)
			defer w.Close()
			synctest.Wait()
			_, err = w.Next(t.Context(), time.Millisecond)
			require.NoError(t, err)
		}
		require.NoError(t, f.put(t.Context(), "k", "v"))
	})
}

func TestServer_AuthorizesBeforeReadingBody(t *testing.T) {
	withMembers(t, func(t *testing.T, f *fixture, _ func(string) context.Context) {
		b := appendCallHeader(beginCallFrame(nil), callHeader{method: methodTxn, length: MaxCall, user: "ann"})
		sealCallFrame(b, frameCall, 1, len(b))
		p := f.dialRaw()
		defer p.conn.Close()
		for _, part := range binary.AppendUvarint(nil, 1000) {
			b = appendPart(b, frameMore, 1, []byte{part})
		}
		p.write(b)
		got, payload := p.read()
		require.Equal(t, frameLast, got)
		require.Contains(t, string(payload), "user ann has no grant for this map")
		require.Zero(t, f.serverLedger.Used(quota.Bytes))
	})
}

// readTxn returns a transaction of n minimal range operations.
func readTxn(n int) *kv.Txn {
	t := &kv.Txn{Then: make([]kv.Op, n)}
	for i := range t.Then {
		t.Then[i].Kind = kv.OpRange
	}
	return t
}

func TestQuota_ChargesDecodedSize(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		txn := readTxn(2000)
		other := f.reserve(f.serverLedger, largeBytes-100<<10)
		_, err := f.Txn(t.Context(), txn)
		require.ErrorIs(t, err, ErrNoMemory)
		require.ErrorIs(t, err, ErrNotSent)
		other.Release()

		tiny := &series{entries: 1000, size: 1}
		f.service.read = tiny.read
		page, err := f.rangeAll()
		require.NoError(t, err)
		require.Greater(t, f.clientLedger.Used(quota.Bytes), int64(tiny.entries*50))
		page.Close()
	})
}

func TestQuota_AdmitsLargestCallsOnSmallMachine(t *testing.T) {
	testsize.FullOnly(t)
	const maxOps = kv.MaxTxn/40 - 1
	nested := readTxn(maxOps / 2)
	for i := range nested.Then {
		nested.Then[i] = kv.Op{Kind: kv.OpTxn, Txn: new(kv.Txn)}
	}
	withMembers(t, func(t *testing.T, f *fixture, userCtx func(string) context.Context) {
		f.options.Forward = true // forwarded calls use the most memory
		response := func(ops, entries, size int) *kv.TxnResult {
			res := &kv.TxnResult{Ops: make([]kv.OpResult, ops)}
			for i := range entries {
				res.Ops[0].Entries = append(res.Ops[0].Entries, &kv.Entry{Key: strconv.Itoa(i), Value: pattern(size)})
			}
			return res
		}
		for _, tc := range []struct {
			txn *kv.Txn
			res *kv.TxnResult
		}{
			{readTxn(maxOps), response(maxOps, 0, 0)},
			{nested, response(maxOps/2, 0, 0)},
			{readTxn(1), response(1, kv.MaxRead/(kv.EntryCost+6), 0)},
			{readTxn(1), response(1, 8, 1<<20-100)},
		} {
			require.LessOrEqual(t, tc.txn.Size(), kv.MaxTxn)
			f.service.txn = func(context.Context, *kv.Txn) (*kv.TxnResult, error) { return tc.res, nil }
			_, err := f.Txn(userCtx("ann"), tc.txn)
			require.NoError(t, err)
			synctest.Wait()
		}
		_, err := f.Txn(userCtx("ann"), readTxn(maxOps+1))
		require.Equal(t, problem.TooLarge, problem.CodeOf(err))
	})
}

// The quota is exhausted at both ends while the write executes.
func TestQuota_AlwaysAdmitsWriteResponse(t *testing.T) {
	for _, size := range []int{1, 20_000, 200_000} {
		withFixture(t, func(t *testing.T, f *fixture) {
			server := f.serverLedger.Charge(t.Context())
			defer server.Release()
			defer f.reserve(f.clientLedger, fixtureBytes).Release()
			f.service.txn = func(ctx context.Context, txn *kv.Txn) (*kv.TxnResult, error) {
				server.Overdraw(quota.Bytes, fixtureBytes)
				return new(fakeService).Txn(ctx, txn)
			}
			require.NoError(t, f.put(t.Context(), "k", pattern(size)))
		})
	}
}

func TestQuota_TruncatesLongError(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		defer f.reserve(f.serverLedger, fixtureBytes-2*smallResponse).Release()
		f.service.checkServing = func(context.Context, bool) error {
			return problem.Errorf(problem.BadRequest, "%s", strings.Repeat("x", problem.MaxDetail))
		}
		err := f.CheckServing(t.Context())
		require.Equal(t, problem.BadRequest, problem.CodeOf(err))
		require.Less(t, len(err.Error()), smallResponse)
	})
}

func TestQuota_RejectsReadRetryably(t *testing.T) {
	withFixture(t, func(t *testing.T, f *fixture) {
		f.serveLargeValues(20_000, 1)
		for _, ledger := range []*quota.Ledger{f.serverLedger, f.clientLedger} {
			other := f.reserve(ledger, fixtureBytes-4*smallResponse)
			_, err := f.rangeAll()
			require.ErrorIs(t, err, ErrNoMemory)
			other.Release()
		}
	})
}

// Whatever triggers the responses, the server stops reading from a client that does not read, and eventually
// disconnects it.
func TestServer_DisconnectsClientThatDoesNotRead(t *testing.T) {
	text := encodedTxn(putTxn("k", "v"))
	for name, next := range map[string]func(number uint64) []byte{
		"pings": func(uint64) []byte { return frame.Append(nil, framePing, 0, nil) },
		"voids": func(number uint64) []byte { return appendPart(nil, frameVoid, number, nil) },
		"calls": func(number uint64) []byte { return callFrame(number, methodTxn, text, len(text)) },
	} {
		t.Run(name, func(t *testing.T) {
			withFixture(t, func(t *testing.T, f *fixture) {
				defer f.reserve(f.serverLedger, fixtureBytes-100*smallResponse).Release()
				p := f.dialRaw()
				defer p.conn.Close()
				f.net.SetLink("a", "b", memnet.Link{Buffer: 1 << 10})
				f.net.SetLink("b", "a", memnet.Link{Buffer: 1})
				var err error
				for number := uint64(0); err == nil; number++ {
					require.Less(t, number, uint64(4000))
					_, err = p.conn.Write(next(number))
					synctest.Wait()
				}
			})
		})
	}
}
