// Package evaluator runs the Redis programs that proxies offer to a primary. They run on the map's latest state, in its
// writer, and so cannot conflict. See pkg/redis/DESIGN.md.
//
// A request takes three steps:
//
//  1. [Node.Prepare] compiles its scripts, on the caller's goroutine.
//  2. The writer passes [Evaluator.Bind] to the store, which runs the programs unless the request is a duplicate (run.go).
//  3. If the store records the result, the evaluator remembers which offers have run, for their successors.
//
// Whatever goes wrong with a program, it is undone and declined. Its proxy then runs it, and reports any error. Only a
// loop ends the process (runaway.go).
//
// The package may import only pkg.
package evaluator

import (
	"cmp"
	"fmt"
	"runtime/debug"
	"slices"
	"sync/atomic"

	"github.com/hashicorp/golang-lru/v2/simplelru"
	"github.com/rs/zerolog"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/commands"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/offer"
	"understudy.example/pkg/redis/presence"
	"understudy.example/pkg/redis/scripting"
	"understudy.example/pkg/store"
	"understudy.example/pkg/sys/logs"
)

const (
	// The compiled scripts and the decoded pages of all maps each get this share of the node's memory, within these bounds.
	cacheMemoryRatio = 64
	minCacheBytes    = 1 << 20
	maxCacheBytes    = 64 << 20

	// maxLuaBytes limits the values of a script.
	maxLuaBytes = 4 << 20
	// maxSequences limits the connections whose last offer one map remembers. Forgetting one costs it a round trip.
	maxSequences = 1024
)

// Options configures [NewNode].
type Options struct {
	Release  string              // offers of any other are declined
	Memory   int64               // the node's, in bytes
	Geometry collection.Geometry // zero means [collection.DefaultGeometry]
	// Extend, if set, may add commands. Tests plant faulty ones.
	Extend func(*commands.Table)
}

// Node holds what the evaluators of all maps share. It is safe for concurrent use.
type Node struct {
	options Options
	caches  atomic.Pointer[caches] // nil until the first offer, and after a panic
	owners  atomic.Uint64          // the last [executor.Workspace.Owner]
}

type caches struct {
	commands *commands.Table
	scripts  *scripting.Runner
	pages    *executor.PageCache
}

// NewNode returns a node, which takes no memory until it gets an offer.
func NewNode(o Options) *Node {
	o.Geometry = cmp.Or(o.Geometry, collection.DefaultGeometry)
	return &Node{options: o}
}

func (n *Node) loadCaches() *caches {
	if c := n.caches.Load(); c != nil {
		return c
	}

	limit := min(max(minCacheBytes, n.options.Memory/cacheMemoryRatio), maxCacheBytes)
	table := commands.NewTable(host{}, zerolog.Nop())
	if n.options.Extend != nil {
		n.options.Extend(table)
	}

	c := &caches{
		commands: table,
		scripts:  scripting.NewRunner(table, scripting.Memory{Scripts: limit, Values: maxLuaBytes}),
		pages:    executor.NewPageCache(limit),
	}
	n.caches.Store(c) // If this replaces another's, a script has to be sent again.
	return c
}

// host is the [commands.Host] of a primary, which has no subscribers. The commands that need more are declined.
type host struct{}

func (host) Info(executor.Database, []string, bool) (string, error) {
	return "", executor.ErrNeedsProxy
}
func (host) Settings(executor.Database) map[string]string { return nil }
func (host) Subscribers(presence.Record) int              { return 0 }
func (host) Topics(presence.Kind) []string                { return nil }

// Request is a transaction of offers, with the scripts that it carries.
type Request struct {
	txn       *kv.Txn
	scripts   []scripting.Handle
	links     []link // of its valid offers
	wasCostly atomic.Bool
	panicked  string // the cause, if compiling has panicked
}

// WasCostly reports whether one of r's programs has used a large part of the budget. r may be nil.
func (r *Request) WasCostly() bool { return r != nil && r.wasCostly.Load() }

// link is the place of an offer in its connection's sequence.
type link struct{ connection, serial uint64 }

// Precedes reports whether r has an earlier offer of a connection than other has. Either may be nil.
func (r *Request) Precedes(other *Request) bool {
	if r == nil || other == nil {
		return false
	}

	return slices.ContainsFunc(r.links, func(l link) bool {
		return slices.ContainsFunc(other.links, func(o link) bool { return l.connection == o.connection && l.serial < o.serial })
	})
}

// Prepare compiles the scripts of t, which must be a valid call. It calls pace before each, and returns its error.
func (n *Node) Prepare(t *kv.Txn, pace func() error) (request *Request, _ error) {
	request = &Request{txn: t}
	defer func() {
		if cause := recover(); cause != nil {
			request.panicked = fmt.Sprint(cause)
		}
	}()

	bytes, pinned := 0, int64(0)
	for i := range t.Then {
		header, invalid := offer.DecodeHeader(t.Then[i].Value, n.options.Release)
		if invalid != nil {
			continue
		}

		request.links = append(request.links, link{header.Connection, header.Serial})
		for _, text := range header.Scripts {
			if bytes += minScriptBytes + len(text); bytes > maxRequestScriptBytes {
				return request, nil
			}
			if err := pace(); err != nil {
				return nil, err
			}
			if script, ok := n.compile(text); ok && pinned+script.Memory() <= maxPinnedBytes {
				pinned += script.Memory()
				request.scripts = append(request.scripts, script)
			}
		}
	}
	return request, nil
}

func (n *Node) compile(text string) (_ scripting.Handle, ok bool) {
	defer limitCPUTime()()
	return n.loadCaches().scripts.Load(text)
}

// A request compiles scripts up to maxRequestScriptBytes, and each counts as minScriptBytes more than its text.
const (
	maxRequestScriptBytes = 2 * offer.MaxScriptBytes
	minScriptBytes        = 1 << 10

	// maxPinnedBytes limits the compiled code that a request keeps while it is queued. The rest is only in the cache.
	maxPinnedBytes = 256 << 10
)

// Evaluator runs the offers for one map. Only the map's writer may use it, and must replace it whenever a record that it has
// produced may not commit: at the end of an epoch, and after a rollback.
type Evaluator struct {
	node      *Node
	log       zerolog.Logger
	onPanic   func()
	owner     uint64
	clock     executor.Clock
	sequences *simplelru.LRU[uint64, uint64] // by connection, the serial of the last offer that has run completely
	differ    kv.Differ                      // keeps its index from one run to the next
}

// NewEvaluator returns an evaluator that remembers nothing. It calls onPanic for each bug that it has logged and survived.
func (n *Node) NewEvaluator(log zerolog.Logger, onPanic func()) *Evaluator {
	e := &Evaluator{node: n, log: log, onPanic: onPanic, owner: n.owners.Add(1)}
	e.sequences, _ = simplelru.NewLRU[uint64, uint64](maxSequences, nil) // It fails only for an invalid size.
	return e
}

// Bind returns the call that runs a request.
func (e *Evaluator) Bind(request *Request) store.Call { return &call{Evaluator: e, request: request} }

// call implements [store.Call].
type call struct {
	*Evaluator
	request *Request
	latest  *run // nil if the latest result has run nothing
}

// Run implements [store.Call].
func (c *call) Run(reader *store.Reader) (result store.CallResult) {
	defer limitCPUTime()()
	defer func() {
		if cause := recover(); cause != nil {
			c.log.Error().Func(logs.Sampled()).Str("panic", fmt.Sprint(cause)).Bytes("stack", debug.Stack()).
				Msg("declined Redis commands after a panic: please report this bug")
			c.onPanic()
			c.node.caches.Store(nil) // They may be inconsistent, or still locked.

			result = c.decline(offer.Panicked)
			result.Steps = maxRequestSteps / stepsPerStoreStep
		}
	}()

	if c.request.panicked != "" {
		panic(c.request.panicked)
	}
	c.latest = newRun(c.Evaluator, reader, c.request.scripts)
	result = c.latest.evaluate(c.request.txn.Then)
	c.request.wasCostly.Store(c.latest.longestProgram >= maxRequestSteps/2)
	return result
}

// Reject implements [store.Call].
func (c *call) Reject() store.CallResult { return c.decline(offer.Rejected) }

func (c *call) decline(reason offer.Reason) store.CallResult {
	c.latest = nil
	verdict := new(offer.VerdictBuilder).Finish(reason)
	return store.CallResult{Verdicts: slices.Repeat([]string{verdict}, len(c.request.txn.Then))}
}

// OnRecord implements [store.Call]. An offer without a record advances no sequence: if its response were lost, it would run
// again after its successor.
func (c *call) OnRecord() {
	if c.latest == nil {
		return
	}

	for connection, serial := range c.latest.completed {
		c.sequences.Add(connection, serial)
	}

	// The map has the new pages. Most are never read, and decoded ones would only keep the garbage collector busy.
	for _, change := range c.latest.changes {
		c.latest.Pages.Drop(c.owner, change.Change)
	}
}
