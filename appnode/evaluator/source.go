package evaluator

import (
	"iter"
	"time"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/redis/collection"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/offer"
	"understudy.example/pkg/redis/presence"
	"understudy.example/pkg/redis/resp"
)

// The work of reading the map, in the executor's steps.
const (
	lookupSteps      = 500
	entrySteps       = 200 // of a listing
	countSteps       = 20 * lookupSteps
	rootBytesPerStep = 1
)

// execution is one run of a program, and the [executor.Source] that reads for it from the latest state.
type execution struct {
	*executor.Execution
	*run
	program *executor.Program
	header  *offer.Header

	calls, slowest            int
	slowestSteps, stepsBefore int64
}

func (r *run) newExecution(p *executor.Program, header *offer.Header) *execution {
	steps := int64(maxRequestSteps)
	if r.longestProgram > 0 { // Only the first program gets the whole budget.
		steps -= r.steps
	}

	x := &execution{run: r, program: p, header: header}
	x.Execution = r.NewExecution(p, executor.Options{
		Source:    x,
		Now:       r.evaluator.clock.Next(r.reader.WallClock),
		Limits:    executor.Limits{Steps: steps, Bytes: maxProgramBytes, Value: resp.LargeBytes},
		InPrimary: true,
		OnReturn:  x.finishCall,
	})
	return x
}

// execute runs the program, and returns its result.
func (x *execution) execute() offer.Result {
	start := time.Now()
	for key := range x.program.Watched {
		x.load(key)
	}
	if x.Err() == nil {
		x.Run()
	}

	result := offer.Result{Result: x.program.Result}
	if x.program.IsTransaction || x.program.HasScript() { // Their commands do not block.
		result.Wait = nil
	}
	if x.Steps >= costlySteps {
		result.Elapsed = time.Since(start)
		result.Slowest = x.slowest
	}
	return result
}

// finishCall finds the call that has done the most work.
func (x *execution) finishCall(*executor.Call) {
	if steps := x.Steps - x.stepsBefore; steps > x.slowestSteps {
		x.slowest, x.slowestSteps = x.calls, steps
	}
	x.calls++
	x.stepsBefore = x.Steps
}

// Load implements [executor.Source].
func (x *execution) Load(c *executor.Call) (release func()) {
	for _, key := range c.Keys() {
		x.load(key)
	}
	return nil
}

func (x *execution) load(key string) {
	if x.Items[key] != nil || x.Err() != nil {
		return
	}

	var stored executor.Stored
	x.Spend(lookupSteps)
	if entry, expiry, exists := x.reader.Get(key); exists {
		stored = executor.NewStored(key, &entry, expiry)
		if stored.Value.Collection != nil {
			x.Spend(int64(len(entry.Value) / rootBytesPerStep))
		}
	}
	x.Items[key] = executor.NewItem(key, stored)
}

// LoadTTL implements [executor.Source]. Each item is loaded with its TTL.
func (*execution) LoadTTL(*executor.Item) {}

// LoadPages implements [executor.Source]. Reading ahead would gain nothing.
func (x *execution) LoadPages(folder redisformat.Folder, refs []collection.Ref) []*collection.Page {
	id := executor.PageID{Owner: x.Owner, Folder: folder, ID: refs[0].ID, Name: refs[0].Name}
	x.Spend(lookupSteps)

	entry, _, exists := x.reader.Get(id.Key())
	if !exists {
		return []*collection.Page{nil}
	}
	return []*collection.Page{x.Pages.Add(id, entry.Value)}
}

// List implements [executor.Source]. It leaves a listing of more than one page to the proxy, which remembers cursors.
func (x *execution) List(l executor.Listing) (page executor.KeyPage) {
	prefix, err := l.Prefix()
	x.Abort(err)

	examined := 0
	list := func(key, end string) {
		if l.OnlyCounts {
			x.Spend(countSteps)
			page.Count += x.reader.Count(key, end)
			return
		}

		for e := range x.entries(key, end) {
			if examined++; l.Limit > 0 && examined > l.Limit {
				x.Abort(executor.ErrNeedsProxy)
			} else if l.Selects(&e) {
				page.Names = append(page.Names, l.Database.NameOf(e.Key))
			}
		}
	}

	// Database 0 surrounds the other databases, however large they are.
	start, end := max(prefix, l.Start), kv.PrefixEnd(prefix)
	if l.Database == 0 && kv.Covers(start, end, redisformat.ReservedPrefix) {
		list(start, redisformat.ReservedPrefix)
		start = kv.PrefixEnd(redisformat.ReservedPrefix)
	}
	list(start, end)
	return page
}

// entries iterates over a range until the program has an error.
func (x *execution) entries(key, end string) iter.Seq[kv.Entry] {
	return func(yield func(kv.Entry) bool) {
		for e := range x.reader.Range(key, end) {
			x.Spend(entrySteps)
			if x.Err() != nil || !yield(e) {
				return
			}
		}
	}
}

// Holds implements [executor.Source]. The conditions also fail if the history is too long to search quickly, so the proxy
// must decide.
func (x *execution) Holds(conditions []kv.Cond) bool {
	holds, steps := x.reader.Holds(conditions)
	x.Spend(steps * stepsPerStoreStep)
	if !holds {
		x.Abort(executor.ErrNeedsProxy)
	}
	return holds
}

// Peers implements [executor.Source]. They include the client's own proxy.
func (x *execution) Peers() *presence.Peers {
	peers := x.peers
	if peers == nil {
		peers = presence.ReadAll(func(prefix string) iter.Seq[kv.Entry] { return x.entries(prefix, kv.PrefixEnd(prefix)) })
	}
	if x.Err() == nil { // Otherwise they may be incomplete.
		x.peers = peers
	}
	return peers.WithStale(x.header.StaleSubscribers, func() { x.Abort(executor.ErrNeedsProxy) })
}

// BeginLarge implements [executor.Source].
func (x *execution) BeginLarge() { x.Abort(executor.ErrNeedsProxy) }
