package e2e

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// success are the statuses by which a write is acknowledged.
var success = []int{http.StatusOK, http.StatusNoContent}

// insisting writes keys directly at a node until the returned function is
// called, which returns those that were acknowledged.
func (s *story) insisting(node string) (acknowledged func() []string) {
	s.t.Helper()
	end, keys := make(chan struct{}), []string{}
	var writing sync.WaitGroup
	writing.Go(func() {
		for n := 0; ; n++ {
			select {
			case <-end:
				return
			case <-time.After(time.Millisecond):
			}
			key := "direct-" + time.Now().Format("150405.000000")
			if status := s.put(time.Second, s.Node(node), key, "x"); status == http.StatusNoContent {
				keys = append(keys, key)
			}
		}
	})
	return func() []string {
		close(end)
		writing.Wait()
		return keys
	}
}

func TestAFrozenPrimaryHandsOverWhatItHadReceived(t *testing.T) {
	s := tell(t, quickExpiry)
	s.write()
	primary, standby := s.roles()
	lines := len(s.logged("m1"))
	s.freeze(primary)
	// A client that is connected to the primary has its requests in the socket.
	answers := make(chan int)
	for range 4 {
		go func() { answers <- s.put(soon, s.Node(primary), "frozen", "lost") }()
	}
	s.awaitTakeover(standby)
	s.moreAcknowledged(20)
	// So has a client that asks for what has been written meanwhile.
	require.Equal(t, http.StatusNoContent, s.put(soon, s.Monitor(), "fresh", "new"))
	reads := make(chan string)
	for range 4 {
		go func() {
			status, body := s.call(soon, http.MethodGet, s.Node(primary)+"/v1/kv/fresh", "")
			reads <- fmt.Sprint(status, " ", body)
		}()
	}
	retries := s.said("m1", lines, "heartbeat expired, retrying")
	retries = slices.DeleteFunc(retries, func(line map[string]any) bool { return line["subject"] != primary })
	require.GreaterOrEqual(t, len(retries), 3)
	s.awaitComplete(lines)
	s.thaw(primary)
	written := false
	for range 4 {
		written = slices.Contains(success, <-answers) || written
		read := <-reads
		require.True(t, read == "200 new" || !strings.HasPrefix(read, "200") && !strings.HasPrefix(read, "404"), read)
	}
	s.awaitInSync("app1", "app2")
	s.moreAcknowledged(20)
	s.rest()
	s.settled()
	require.True(t, !written || s.has(primary, "frozen") && s.has(standby, "frozen"), "it was acknowledged")
}

func TestAPrimaryThatTheMonitorDoesNotHearIsFenced(t *testing.T) {
	s := tell(t, quickExpiry, wires)
	s.write()
	primary, standby := s.roles()
	acknowledged := s.insisting(primary)
	s.cutMonitor(primary)
	s.awaitTakeover(standby)
	s.moreAcknowledged(20)
	keys := acknowledged()
	for _, key := range []string{"late-1", "late-2", "late-3"} { // the primary can pass them on
		if slices.Contains(success, s.put(200*time.Millisecond, s.Node(primary), key, "x")) {
			keys = append(keys, key)
		}
	}
	s.healMonitor(primary)
	s.awaitInSync("app1", "app2")
	s.rest()
	s.settled()
	require.Empty(t, s.lacks(standby, keys...), "they were acknowledged")
}

func TestAStandbyThatCannotBeReachedIsLeftOut(t *testing.T) {
	s := tell(t, wires)
	s.write()
	primary, standby := s.roles()
	s.cutPeers()
	s.awaitInSync(primary)
	s.moreAcknowledged(20)
	s.await(standby+" knows that it is behind", func() bool { return s.status(standby).State == "catching-up" })
	require.False(t, s.mapView().Failover.Possible)
	s.awaitStatusLine("only " + primary + " holds every acknowledged write")
	s.kill(primary)
	s.awaitRefused(primary + " is down")
	s.staysRefused()
	s.healPeers()
	s.start(primary)
	s.awaitInSync("app1", "app2")
	s.moreAcknowledged(20)
	s.rest()
	s.settled()
}

func TestWithTooFewCopiesWritesAreRefused(t *testing.T) {
	s := tell(t, wires, with([]string{"-min-copies", "2"}, nil))
	s.write()
	primary, _ := s.roles()
	s.cutPeers()
	s.awaitInSync(primary)
	status, body := s.call(soon, http.MethodPut, s.Monitor()+"/v1/kv/few", "x")
	require.Equal(t, http.StatusServiceUnavailable, status)
	require.Contains(t, body, `"code":"too_few_copies"`)
	status, _ = s.call(soon, http.MethodGet, s.Monitor()+"/v1/kv/name", "")
	require.Equal(t, http.StatusOK, status)
	s.healPeers()
	s.awaitInSync("app1", "app2")
	s.moreAcknowledged(20)
	s.rest()
	s.settled()
	require.False(t, s.has(primary, "few"))
}

func TestAPrimaryThatIsAllAloneAcknowledgesNothing(t *testing.T) {
	s := tell(t, quickExpiry, wires)
	s.write()
	primary, standby := s.roles()
	acknowledged := s.insisting(primary)
	s.cutPeers()
	s.cutMonitor(primary)
	s.awaitTakeover(standby)
	s.moreAcknowledged(20)
	alone := s.status(primary)
	require.Less(t, alone.Epoch, s.mapView().Epoch)
	keys := acknowledged()
	for range 3 {
		// A request goes on without its client, so it can be written after the cut.
		require.NotContains(t, success, s.put(200*time.Millisecond, s.Node(primary), "alone", "x"))
	}
	require.Equal(t, alone.Commit, s.status(primary).Commit)
	s.healPeers()
	s.healMonitor(primary)
	s.awaitInSync("app1", "app2")
	s.rest()
	s.settled()
	require.Empty(t, s.lacks(standby, keys...), "they were acknowledged")
}

func TestHalfOpenConnectionsAreNoticed(t *testing.T) {
	s := tell(t, quickExpiry, wires)
	s.write()
	s.abandonAll()
	s.moreAcknowledged(100)
	s.awaitInSync("app1", "app2")
	s.moreAcknowledged(20)
	s.rest()
	s.settled()
}

func TestAStandbyThatTheMonitorDoesNotHearCannotTakeOver(t *testing.T) {
	s := tell(t, quickExpiry, wires)
	s.write()
	_, standby := s.roles()
	s.cutMonitor(standby)
	s.awaitStatusLine("can take over now: " + standby + " ")
	s.moreAcknowledged(20)
	s.healMonitor(standby)
	s.await(standby+" can take over", func() bool { return s.mapView().Failover.Possible })
	s.rest()
	s.settled()
}

func TestWritesGoOnWhileTheMonitorHearsNoNode(t *testing.T) {
	s := tell(t, quickExpiry, wires)
	primary, standby := s.roles()
	acknowledged := s.insisting(primary)
	s.cutMonitor(primary)
	s.cutMonitor(standby)
	s.await("the primary is judged", func() bool { return !s.mapView().Failover.Possible && !s.mapView().Serving })
	before := s.status(primary).Commit.Seq
	s.await("the data path goes on", func() bool { return s.status(primary).Commit.Seq > before+20 })
	s.healMonitor(standby)
	s.healMonitor(primary)
	s.awaitView()
	keys := acknowledged()
	require.NotEmpty(t, keys)
	s.settled()
	require.Empty(t, s.lacks(standby, keys...), "they were acknowledged")
}
