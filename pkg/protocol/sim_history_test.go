package protocol_test

import (
	"slices"
	"strconv"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/testkit/history"
	"understudy.example/pkg/testkit/testsize"
)

const (
	// simKeys is the number of keys that clients use. With few keys, a slow disk leaves
	// many concurrent writes of one key, and the linearizability check takes too long.
	simKeys = 64
	// judgeLimit bounds the check of one key.
	judgeLimit = time.Second
)

// clients records the requests and answers of clients. They are checked for
// linearizability, without any knowledge of positions, epochs or journals.
type clients struct {
	history   *history.History
	writes    map[int]*history.Call // by the record's id
	asked     int                   // number of reads
	undecided int                   // keys whose check took too long
}

func newClients() clients {
	return clients{history: history.New(nil), writes: map[int]*history.Call{}}
}

func keyOf(n int) string { return "k" + strconv.Itoa(n%simKeys) }

// write records that a client's write has become a record.
func (c *clients) write(e entry) {
	if e.request != 0 {
		return // requests with ids are checked by their answers
	}
	c.writes[e.id] = c.history.Begin(history.Operation{Kind: history.Write, Key: keyOf(e.id), Value: strconv.Itoa(e.id)})
}

// acknowledge records that the client got the answer.
func (c *clients) acknowledge(e entry) {
	if w := c.writes[e.id]; w != nil { // an epoch-start has no client
		w.Done()
	}
}

// clientRead is a read as its client sees it.
type clientRead struct {
	key  string
	call *history.Call
}

func (c *clients) read() clientRead {
	c.asked++
	r := clientRead{key: keyOf(c.asked)}
	r.call = c.history.Begin(history.Operation{Kind: history.Read, Key: r.key})
	return r
}

// answer returns to the client the value of its key, according to the journal up to a
// record.
func (r *clientRead) answer(d *directory, upTo protocol.Seq) {
	value := ""
	for _, e := range slices.Backward(d.records[:min(int(upTo), len(d.records))]) {
		if e.by == (protocol.ReplicaBoot{}) && e.request == 0 && keyOf(e.id) == r.key {
			value = strconv.Itoa(e.id)
			break
		}
	}
	r.call.Shown(value)
}

// acknowledgeable returns the seq up to which clients get answers.
func (p *process) acknowledgeable() protocol.Seq {
	if p.w.forgetful {
		return protocol.Seq(p.dir.durable)
	}
	return p.commit
}

// judge checks the recorded history of all clients.
func (w *world) judge() {
	if w.check.broken != "" {
		return
	}
	v := w.check.clients.history.Judge(judgeLimit)
	w.check.clients.undecided = len(v.Undecided)
	if len(v.Broken) > 0 {
		w.check.broken = v.Broken[0]
		w.tell("BROKEN: %s", w.check.broken)
	}
}

// The histories of clients alone must show a stale read and a lost write.
func TestHistoriesTell(t *testing.T) {
	testsize.FullOnly(t)
	for name, breakRule := range map[string]func(*world){
		"reads without a confirm":          func(w *world) { w.hasty = true },
		"acknowledged by the primary only": func(w *world) { w.forgetful = true },
	} {
		t.Run(name, func(t *testing.T) { requireTold(t, breakRule, "no order explains its") })
	}
}

// requireTold requires that the clients' histories show a broken rule, with these
// words, within 200 simulated clusters and with all other checks off.
func requireTold(t *testing.T, breakRule func(*world), words string) {
	t.Helper()
	for seed := range uint64(200) {
		w := newWorld(seed, false, nil)
		w.check.blind = true
		breakRule(w)
		w.play()
		if w.check.broken != "" {
			require.Contains(t, w.check.broken, words)
			t.Logf("world %d: %s", seed+1, w.check.broken)
			return
		}
	}
	require.Fail(t, "nothing told")
}
