package replication

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
)

const (
	requestUptime    = time.Hour // when the first read arrives
	testUsersVersion = 7
	testExpiryClock  = 1000
)

// pairConfig returns a configuration in which A is the primary of epoch 1, and B its partner.
func pairConfig(v protocol.Version) protocol.MapConfig {
	config := newConfig(v, 1, replicaID("A", 1), "A", "B")
	config.Members = config.InSync
	return config
}

// pairPrimary returns A at v2, with record 1 committed and B on connection 1.
func pairPrimary(t *testing.T) *fixture {
	f := servingPrimary(t, "A", "B")
	f.applyConfig(pairConfig(2))
	f.r.OnStart(f.now.Add(-time.Minute), true)
	f.r.EnableReadLeases(1)
	return f
}

// pairStandby returns the counterpart of pairPrimary.
func pairStandby(t *testing.T) *fixture {
	f := newFixture(t, replicaID("B", 1), PersistentState{})
	f.r.OnStart(f.now, true)
	f.applyConfig(pairConfig(2))
	f.openStream(1)
	f.write(1)
	require.NoError(t, f.r.HandleCommit(1, 1, 1))
	return f
}

func forBothRoles(t *testing.T, test func(t *testing.T, f *fixture)) {
	t.Run("primary", func(t *testing.T) { test(t, pairPrimary(t)) })
	t.Run("standby", func(t *testing.T) { test(t, pairStandby(t)) })
}

func (f *fixture) openStream(conn ConnID) {
	_, err := f.r.StartHandshake(conn)
	require.NoError(f.t, err)
	require.NoError(f.t, f.r.HandleHelloResponse(conn, 1, f.r.Last().Seq))
	f.r.EnableReadLeases(conn)
}

// grants reports whether the replica grants a request on conn.
func (f *fixture) grants(conn ConnID) bool { return f.grantsWithUsers(conn, testUsersVersion) }

func (f *fixture) grantsWithUsers(conn ConnID, users protocol.Version) bool {
	f.r.HandleReadLeaseRequest(conn, ReadLeaseRequest{SentAt: 1, UsersVersion: users})
	response, _ := f.r.NextReadLeaseResponse(conn, f.now, testUsersVersion, testExpiryClock)
	return response.Granted
}

// readsLocally reports whether a read at uptime is served immediately. The validity for cached reads must agree.
func (f *fixture) readsLocally(uptime time.Duration) (isLocal bool) {
	defer func() { require.Equal(f.t, isLocal, uptime < f.r.ReadableUntil(f.r.Commit())) }()

	if p := f.r.Primary(); p != nil {
		valid, _ := p.UseReadLease(uptime)
		return valid
	}
	read, _ := f.r.BeginStandbyRead(uptime, f.r.Commit())
	return f.r.CheckStandbyRead(&read, f.r.Commit()) == ReadReady
}

func (f *fixture) sendsRequest(conn ConnID, uptime time.Duration) bool {
	_, ok := f.r.NextReadLeaseRequest(conn, uptime, testUsersVersion)
	return ok
}

// respond delivers the response to a request, which takes 2 ms.
func (f *fixture) respond(conn ConnID, requestedAt time.Duration, granted bool) {
	response := ReadLeaseResponse{RequestedAt: requestedAt, Granted: granted, ExpiryClock: testExpiryClock}
	require.NoError(f.t, f.r.HandleReadLeaseResponse(conn, response, requestedAt+2*ms))
}

// acquire obtains a read lease that was requested at requestUptime.
func (f *fixture) acquire(conn ConnID) {
	require.False(f.t, f.readsLocally(requestUptime))
	require.True(f.t, f.sendsRequest(conn, requestUptime))
	f.respond(conn, requestUptime, true)
}

func TestReadLease_IsTrustedFromRequest(t *testing.T) {
	forBothRoles(t, func(t *testing.T, f *fixture) {
		f.acquire(1)
		require.True(t, f.readsLocally(requestUptime+12*ms-1))
		require.False(t, f.readsLocally(requestUptime+12*ms))
		require.False(t, f.readsLocally(requestUptime+12*ms+1))
	})
}

func TestReadLease_IsRenewedOnlyByReads(t *testing.T) {
	forBothRoles(t, func(t *testing.T, f *fixture) {
		f.acquire(1)
		require.True(t, f.readsLocally(requestUptime+3*ms-1))
		require.False(t, f.sendsRequest(1, requestUptime+3*ms))

		require.True(t, f.readsLocally(requestUptime+3*ms))
		require.True(t, f.sendsRequest(1, requestUptime+3*ms))
		require.False(t, f.sendsRequest(1, requestUptime+time.Minute))
	})
}

func TestReadLease_EndsEarly(t *testing.T) {
	for name, event := range map[string]func(f *fixture){
		"rejection": func(f *fixture) {
			f.readsLocally(requestUptime + 3*ms)
			f.sendsRequest(1, requestUptime+3*ms)
			f.respond(1, requestUptime+3*ms, false)
		},
		"unreliable clock": func(f *fixture) { f.r.OnStart(f.now, false) },
		"third member":     func(f *fixture) { f.applyConfig(newConfig(3, 1, replicaID("A", 1), "A", "B")) },
		"new epoch":        func(f *fixture) { f.applyConfig(newConfig(3, 2, replicaID("B", 1), "A", "B")) },
		"deferred configuration": func(f *fixture) {
			f.grants(1)
			f.requireIgnored(pairConfig(3))
		},
		"closed stream": func(f *fixture) {
			f.disconnect(1)
			f.r.OnStreamEnd()
		},
		"new stream": func(f *fixture) {
			if f.r.Primary() == nil {
				f.openStream(2)
				return
			}
			f.connect(2, "B")
			f.ack(2, 1)
		},
	} {
		t.Run(name, func(t *testing.T) {
			forBothRoles(t, func(t *testing.T, f *fixture) {
				f.acquire(1)
				event(f)
				require.False(t, f.readsLocally(requestUptime+5*ms))
			})
		})
	}
}

func TestReadLease_IsNotRequestedBeforeHandshake(t *testing.T) {
	forBothRoles(t, func(t *testing.T, f *fixture) {
		f.r.readLeaseOn(1).enabled = false
		require.False(t, f.readsLocally(requestUptime))
		require.False(t, f.sendsRequest(1, requestUptime))
	})
}

func TestReadLease_RejectsUnsolicitedResponse(t *testing.T) {
	forBothRoles(t, func(t *testing.T, f *fixture) {
		f.acquire(1)
		for _, at := range []time.Duration{requestUptime - 1, requestUptime, requestUptime + 1} {
			require.Error(t, f.r.HandleReadLeaseResponse(1, ReadLeaseResponse{RequestedAt: at, Granted: true}, at))
		}
	})
}

func TestReadLease_DefersConfiguration(t *testing.T) {
	forBothRoles(t, func(t *testing.T, f *fixture) {
		require.True(t, f.grants(1))
		end := f.now.Add(15 * ms)
		f.requireIgnored(pairConfig(4))
		f.requireIgnored(pairConfig(3))

		f.advance(10 * ms)
		require.False(t, f.grants(1))
		until, ok := f.r.DeferredUntil()
		require.True(t, ok)
		require.Equal(t, end, until)

		require.False(t, f.r.ApplyDeferredConfig(end.Add(-1)))
		require.True(t, f.r.ApplyDeferredConfig(end))
		require.EqualValues(t, 4, f.r.MapConfig().Version)
		require.True(t, f.grants(1))
	})
}

func TestReadLease_BindsRestartedReplica(t *testing.T) {
	f := newFixture(t, replicaID("B", 2), PersistentState{Accepted: 1})
	f.r.OnStart(f.now, true)
	require.False(t, f.r.ApplyConfig(pairConfig(2), f.now.Add(15*ms-1)))
	require.True(t, f.r.ApplyDeferredConfig(f.now.Add(15*ms)))
}

func TestReadLease_DefersPartnersHandshake(t *testing.T) {
	f := pairPrimary(t)
	require.True(t, f.grants(1))
	end := f.now.Add(15 * ms)
	clone := Hello{UUID: "B", Incarnation: incarnation(2), Epoch: 1, Last: 1, Boundaries: f.r.Boundaries()}

	f.now = end.Add(-1)
	require.Equal(t, end, f.hello(2, clone).RetryAt)
	require.False(t, f.grants(1))
	f.write(1)
	f.ack(2, 2)
	require.EqualValues(t, 1, f.r.Commit())

	f.now = end
	require.Empty(t, f.hello(2, clone).Rejected)
}

func TestReadLease_ExcludesAsyncStandby(t *testing.T) {
	f := pairPrimary(t)
	config := pairConfig(3)
	config.AsyncStandbys = []protocol.UUID{"C"}
	f.applyConfig(config)
	require.True(t, f.grants(1))

	f.connect(2, "C")
	f.ack(2, 1)
	require.False(t, f.grants(2))
}

func TestReadLease_RequiresServingPair(t *testing.T) {
	for name, event := range map[string]func(f *fixture){
		"third member": func(f *fixture) { f.applyConfig(newConfig(3, 1, replicaID("A", 1), "A", "B")) },
		"member replaced": func(f *fixture) {
			config := pairConfig(3)
			config.Members = []protocol.UUID{"A", "C"}
			f.applyConfig(config)
		},
		"third in-sync replica": func(f *fixture) {
			config := pairConfig(3)
			config.InSync = []protocol.UUID{"A", "B", "C"}
			f.applyConfig(config)
		},
		"quiesced":              func(f *fixture) { require.NoError(f.t, f.r.Primary().Quiesce(1, "B", f.now)) },
		"commit unacknowledged": func(f *fixture) { f.connect(2, "B") },
		"not serving": func(f *fixture) {
			config := pairConfig(3)
			config.Epoch = 2
			f.applyConfig(config)
			f.write(1)
			f.connect(2, "B")
			f.ack(2, 1)
		},
	} {
		t.Run(name, func(t *testing.T) {
			f := pairPrimary(t)
			event(f)
			require.False(t, f.grants(f.r.primary.peers["B"].conn))
			require.False(t, f.r.IsBound(f.now))
		})
	}
}

func TestReadLease_RequiresCurrentUserList(t *testing.T) {
	f := pairPrimary(t)
	require.False(t, f.grantsWithUsers(1, testUsersVersion-1))
	require.True(t, f.grantsWithUsers(1, testUsersVersion))
	require.True(t, f.grantsWithUsers(1, testUsersVersion+1))
}

func TestReadLease_StandbyAppliesDurableRecords(t *testing.T) {
	f := pairStandby(t)
	f.acquire(1)
	f.write(1)
	read, mustRequest := f.r.BeginStandbyRead(requestUptime+2*ms, 1)
	require.True(t, mustRequest)

	f.write(1)
	require.Equal(t, ReadWaiting, f.r.CheckStandbyRead(&read, 1))
	require.Equal(t, ReadReady, f.r.CheckStandbyRead(&read, 2))
}

// The clock does not advance here, and record 3 never commits.
func TestReadLease_StandbyUsesOnlyLaterGrant(t *testing.T) {
	f := pairStandby(t)
	f.write(2)
	f.readsLocally(requestUptime)
	require.True(t, f.sendsRequest(1, requestUptime))

	read, _ := f.r.BeginStandbyRead(requestUptime, 1)
	require.True(t, f.sendsRequest(1, requestUptime))
	f.respond(1, requestUptime, true)
	require.Equal(t, ReadWaiting, f.r.CheckStandbyRead(&read, 1))

	require.NoError(t, f.r.HandleCommit(1, 1, 2))
	f.respond(1, requestUptime+1, true)
	require.Equal(t, ReadWaiting, f.r.CheckStandbyRead(&read, 1))
	require.Equal(t, ReadReady, f.r.CheckStandbyRead(&read, 2))
}

func TestReadLease_StandbyRejectsWaitingRead(t *testing.T) {
	for name, event := range map[string]func(f *fixture){
		"rejection":     func(f *fixture) { f.respond(1, requestUptime, false) },
		"closed stream": func(f *fixture) { f.r.OnStreamEnd() },
		"promotion":     func(f *fixture) { f.applyConfig(newConfig(3, 2, replicaID("B", 1), "A", "B")) },
		"new stream": func(f *fixture) {
			f.openStream(2)
			f.acquire(2)
		},
	} {
		t.Run(name, func(t *testing.T) {
			f := pairStandby(t)
			read, _ := f.r.BeginStandbyRead(requestUptime, 1)
			require.True(t, f.sendsRequest(1, requestUptime))
			event(f)
			require.Equal(t, ReadRejected, f.r.CheckStandbyRead(&read, 1))
		})
	}
}

func TestReadLease_BoundsExpiryClock(t *testing.T) {
	f := pairStandby(t)
	f.acquire(1)
	earliest, latest := f.r.PrimaryExpiryClock(requestUptime + 5*ms)
	require.EqualValues(t, testExpiryClock+3, earliest)
	require.EqualValues(t, testExpiryClock+6, latest)
}
