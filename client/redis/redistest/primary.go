package redistest

import (
	"math/rand/v2"
	"sync"
	"sync/atomic"

	"github.com/rs/zerolog"

	"understudy.example/appnode/evaluator"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/store"
)

// Path is where a fixture runs the programs that may write.
type Path string

// The paths.
const (
	InProxy   Path = "proxy"
	InPrimary Path = "primary" // as far as it accepts them
	Mixed     Path = "mixed"   // the primary declines half of the requests at random
)

// release is that of the fixture's proxies and its primary.
const release = "test"

// Primary runs the offers to a fixture's map. It is safe for concurrent use.
type Primary struct {
	Panics atomic.Int64

	mu        sync.Mutex // guards the fields below
	options   evaluator.Options
	node      *evaluator.Node
	evaluator *evaluator.Evaluator
	declines  func() bool
}

func newPrimary(f *Fixture, path Path) *Primary {
	p := &Primary{options: evaluator.Options{Release: release, Memory: Memory}, declines: func() bool { return false }}
	if path == Mixed {
		random := rand.New(rand.NewPCG(1, 2))
		p.declines = func() bool { return random.IntN(2) == 0 }
	}

	p.Configure(func(*evaluator.Options) {})
	f.Map.Bind = p.bind
	return p
}

// Configure replaces the primary with one whose options change has modified, and which remembers nothing.
func (p *Primary) Configure(change func(*evaluator.Options)) {
	p.mu.Lock()
	defer p.mu.Unlock()
	change(&p.options)
	p.node = evaluator.NewNode(p.options)
	p.evaluator = p.node.NewEvaluator(zerolog.Nop(), func() { p.Panics.Add(1) })
}

func (p *Primary) bind(t *kv.Txn) store.Call {
	p.mu.Lock()
	defer p.mu.Unlock()

	request, _ := p.node.Prepare(t, func() error { return nil })
	call := p.evaluator.Bind(request)
	if p.declines() {
		return decliningCall{call}
	}
	return call
}

// decliningCall declines a request in a way that does not make its proxy pause its offers.
type decliningCall struct{ store.Call }

func (c decliningCall) Run(*store.Reader) store.CallResult { return c.Reject() }
