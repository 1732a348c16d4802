package consensus

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/wire"
)

// All monitors have new addresses, which only the command line knows. Where m2 was, m3 is
// now, and where m3 was, another one of its name.
func TestMonitorsThatHaveMovedFindEachOther(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		was := map[string]string{"m1": "old1", "m2": "m3", "m3": "old3"}
		var peers []Peer
		for _, name := range []string{"m1", "m2", "m3"} {
			peers = append(peers, Peer{name, was[name] + ":80"})
		}
		for _, p := range peers {
			p := s.openWith(was[p.Name], p.Name, peers)
			s.run(p)
		}
		time.Sleep(2 * roundEvery)
		cluster := s.on["old1"].Store.State().Cluster
		require.NotEmpty(t, cluster)
		disks := map[string]string{}
		for name, host := range was {
			s.end(host)
			disks[name] = s.dirs[host]
		}
		s.dirs = disks
		for _, name := range []string{"m1", "m2", "m3"} {
			s.start(name, "m1", "m2", "m3")
		}
		s.open("old3", "m3")
		time.Sleep(3 * roundEvery)
		for _, name := range []string{"m1", "m2", "m3"} {
			p := s.on[name]
			require.Equal(t, []string{"m1@m1:80", "m2@m2:80", "m3@m3:80"}, p.voters())
			require.Equal(t, cluster, p.Store.State().Cluster)
			require.NotEmpty(t, p.Store.LeaderName())
			address, _ := p.AddressOf("m2")
			require.Equal(t, "m2:80", address)
			for _, v := range p.Views("") {
				require.True(t, v.Reachable)
			}
		}
	})
}

// wentBack waits until a monitor says that its log went back.
func (p *process) wentBack() error {
	select {
	case err := <-p.ended:
		return err
	case <-time.After(time.Minute):
		return nil
	}
}

func (p *process) takesPart() bool {
	l := p.Store.link
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.part
}

// A monitor holds less than another has known it to hold: it gives no vote any more.
func TestAMonitorThatWentBackTakesNoPart(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		m1, _, m3 := three(s)
		s.end("m2")
		old := copyOf(t, s.dirs["m2"])
		s.start("m2", "m1", "m2", "m3")
		for range 10 {
			_, err := m1.Store.Apply(t.Context(), note(1))
			require.NoError(t, err)
		}
		time.Sleep(2 * roundEvery)
		s.end("m2")
		s.dirs["m2"] = old
		m2 := s.start("m2", "m1", "m2", "m3")
		err := m2.wentBack()
		require.ErrorIs(t, err, ErrWentBack)
		require.ErrorContains(t, err, "has seen it at entry")
		require.False(t, m2.takesPart())
		require.True(t, m1.takesPart())

		// One that is asked ends it at once.
		require.True(t, m3.takesPart())
		m3.Meet(wire.MonitorSelf{Name: "m9", Known: map[string]wire.Held{m3.Store.id(): {Term: 300, Entry: 8}}})
		require.False(t, m3.takesPart())
		require.ErrorContains(t, m3.wentBack(), "m9 has seen it at entry 8 in term 300")
	})
}

// Most of the monitors have lost their disks. No waiting helps, and the answer says so.
func TestAMajorityHasLostItsLogs(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		three(s)
		for _, name := range []string{"m1", "m2", "m3"} {
			s.end(name)
			if name != "m3" {
				s.wipe(name)
			}
		}
		for _, name := range []string{"m1", "m2", "m3"} {
			s.start(name, "m1", "m2", "m3")
		}
		time.Sleep(2 * roundEvery)
		status, text := s.ask("m3", "/order")
		require.Equal(t, 503, status)
		require.Contains(t, text, string(problem.NoLeader))
		require.Contains(t, text, "[m1 m2] have lost their logs")
		require.Contains(t, text, "client -adopt")
	})
}

func TestARemovedMonitorIsNotTakenInAgain(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		m1, _, _ := three(s)
		require.NoError(t, m1.Remove(t.Context(), "m3"))
		s.end("m3")
		s.wipe("m3")
		m3 := s.start("m3", "m1", "m2", "m3")
		require.Equal(t, problem.Forbidden, problem.CodeOf(m1.Join(t.Context(), m3.Self())))
		time.Sleep(2 * roundEvery)
		require.Equal(t, []string{"m1@m1:80", "m2@m2:80"}, m1.voters())
		require.False(t, m3.Store.born())
	})
}
