package backup

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"slices"
	"strings"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// Target says what to restore. The zero value restores everything, into an empty cluster.
type Target struct {
	Map  string // only the map of this name in the cluster
	From string // its name in the backup; empty: the same, or without Replace the only map there
	// Replace allows that Map exists, or without one that the default map has keys. Those are kept
	// in a new map.
	Replace bool
}

// restore is one restore. At most one of its maps is visible before it ends.
type restore struct {
	Cluster
	Target
	in    *reader
	there map[string]protocol.MapID // the visible maps at the start
	saved *protocol.Saved           // nil: users and settings stay

	hidden  []*stage
	visible *stage // nil: all maps are new
	kept    *stage // a hidden map for the former keys of visible; nil: it has none
}

// Restore reads a backup into the cluster. Clients see nothing of it until all is read and checked.
// An error says what was changed, if anything.
func (c Cluster) Restore(ctx context.Context, from io.Reader, t Target) (Result, error) {
	r := &restore{Cluster: c, Target: t, there: map[string]protocol.MapID{}}
	if err := r.open(ctx, from); err != nil {
		return Result{}, unchanged(err)
	}
	revision, err := r.finishEarlier(ctx)
	if err == nil {
		err = unchanged(r.prepare(ctx, revision))
	}
	if err == nil {
		err = r.commit(context.WithoutCancel(ctx)) // an interruption must not come between its two steps
	}
	if err == nil && r.kept != nil {
		err = r.keep(ctx, r.visible)
	}
	if err != nil {
		r.abort(context.WithoutCancel(ctx))
		return Result{}, err
	}
	out := resultOf(r.saved)
	for _, s := range append([]*stage{r.visible}, r.hidden...) {
		if s != nil {
			out.Maps = append(out.Maps, s.Map)
		}
	}
	return out, nil
}

func unchanged(err error) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%w (nothing was restored)", err)
}

// open reads what the backup has, and which maps the cluster has.
func (r *restore) open(ctx context.Context, from io.Reader) (err error) {
	if r.in, err = newReader(from); err != nil {
		return err
	}
	if r.From == "" && len(r.in.Maps) == 1 && !r.Replace { // the wrong file must not replace a map
		r.From = r.in.Maps[0]
	}
	switch r.From = cmp.Or(r.From, r.Map); {
	case r.Map == "" && r.in.Cluster == nil:
		return fmt.Errorf("this is a backup of the map %[1]s alone: add -map %[1]s, or another name for it", r.in.Maps[0])
	case r.Map == "":
		r.saved = r.in.Cluster
	case !r.in.has(r.From):
		return fmt.Errorf("the backup has no map %s: add -from with one of %.500s", r.From, strings.Join(r.in.Maps, ", "))
	}
	var all wire.Inventory
	err = r.Order(ctx, http.MethodGet, wire.PathBackup, nil, &all)
	for _, m := range all.Maps {
		r.there[m.Name] = m.Map
	}
	return err
}

// finishEarlier saves the former keys that an interrupted restore has left in the map, and then
// returns an error: the map may have new writes, and the operator may not want to replace those.
// Otherwise it returns the revision of the map, if that exists.
func (r *restore) finishEarlier(ctx context.Context) (kv.Revision, error) {
	name := cmp.Or(r.Map, protocol.DefaultMapName)
	id, ok := r.there[name]
	if !ok {
		return 0, nil
	}
	primary, end := r.Primary(id)
	defer end()
	page, _, err := pages(ctx, primary.Range, kv.RangeRequest{Map: id, Source: kv.FromStage, Limit: 1})
	if err != nil {
		return 0, unchanged(err)
	}
	if !page.Details.Stage.Swapped || !r.Replace {
		return page.Revision, nil
	}
	if err := r.beginKept(ctx, name, page.Revision); err != nil {
		return 0, err
	}
	if err := r.keep(ctx, &stage{Map: Map{Name: name}, cluster: r.Cluster, of: id, id: page.Details.Stage.ID}); err != nil {
		return 0, err
	}
	return 0, problem.Errorf(problem.StaleVersion, "an interrupted restore had already replaced map %s. Its former keys are now in map %s, and nothing else was done: to replace it again, repeat the command", name, r.kept.Name)
}

// checkTarget refuses a restore for which the cluster is not ready.
func (r *restore) checkTarget(ctx context.Context) error {
	if _, ok := r.there[r.Map]; ok && !r.Replace {
		return problem.Errorf(problem.StaleVersion, "there is a map %s already: choose another name, or add -replace", r.Map)
	}
	if r.saved == nil {
		return nil
	}
	var users wire.Users
	var status wire.Cluster
	if err := cmp.Or(r.Order(ctx, http.MethodGet, wire.PathUsers, nil, &users), r.Order(ctx, http.MethodGet, "/v1/cluster", nil, &status)); err != nil {
		return err
	}
	others := 0
	for name := range r.there {
		// An interrupted run of this restore may have left a map with former keys.
		kept := r.Replace && strings.HasPrefix(name, protocol.DefaultMapName+keptMark) && !r.in.has(name)
		if name != protocol.DefaultMapName && !kept {
			others++
		}
	}
	nodes := slices.DeleteFunc(status.Nodes, func(n wire.NodeView) bool { return n.Follower })
	switch least := r.saved.Settings.MinCopies; {
	case others > 0 || len(users.Users) > 0:
		return problem.Errorf(problem.StaleVersion, "the cluster is not empty (maps: %d, users: %d): restore into a new cluster, or single maps with -map NAME", len(r.there), len(users.Users))
	case len(nodes) < least:
		return problem.Errorf(problem.TooFewCopies, "the backup has min-copies %d, so all writes would be refused: start that many nodes first", least)
	}
	return nil
}

// prepare does all that clients do not see. revision is that of the visible map.
func (r *restore) prepare(ctx context.Context, revision kv.Revision) error {
	if err := r.checkTarget(ctx); err != nil {
		return err
	}
	err := r.in.each(func(m mapLine, all keys) error {
		if r.Map != "" && m.Map != r.From {
			return skip(m, all)
		}
		name := cmp.Or(r.Map, m.Map)
		s, err := r.begin(ctx, name, max(m.Revision, revision))
		if err != nil {
			return err
		}
		if _, ok := r.there[name]; ok {
			r.visible, s.replace = s, r.Replace
		} else {
			r.hidden = append(r.hidden, s)
		}
		if err := s.fill(ctx, m, all); err != nil {
			return fmt.Errorf("map %s: %w", name, err)
		}
		return nil
	})
	if err == nil && r.visible != nil && r.Replace {
		err = r.beginKept(ctx, r.visible.Name, r.visible.Revision)
	}
	for _, s := range r.hidden { // only now: the time of their leases begins with the swap
		if err == nil {
			err = s.step(ctx, kv.StepSwap)
		}
	}
	return cmp.Or(err, ctx.Err())
}

// beginTries is how often a map is prepared if the answer is lost. To do that again is harmless, and
// the failure of a monitor should not end a long restore.
const beginTries = 3

// begin has the monitors prepare a map for revisions above the given one.
func (r *restore) begin(ctx context.Context, name string, above kv.Revision) (*stage, error) {
	_, there := r.there[name]
	var begun wire.MapChanged
	var err error
	for range beginTries {
		// Without the answer, abort could not drop the map.
		err = r.Order(context.WithoutCancel(ctx), http.MethodPost, wire.PathRestore, wire.BeginRestore{Name: name, Epoch: kv.EpochAbove(above), Create: !there}, &begun)
		if problem.CodeOf(err) != problem.OutcomeUnknown || ctx.Err() != nil {
			break
		}
	}
	if err != nil {
		return nil, fmt.Errorf("prepare map %s: %w", name, err)
	}
	return &stage{Map: Map{Name: name}, cluster: r.Cluster, of: begun.Map, id: rand.Uint64() | 1}, nil
}

// keptMark is in the name of a map with former keys, before its number.
const keptMark = "-old-"

// beginKept creates the map for the former keys of another one.
func (r *restore) beginKept(ctx context.Context, of string, above kv.Revision) (err error) {
	for n := 1; ; n++ {
		name := fmt.Sprintf("%.54s%s%d", of, keptMark, n) // at most 63 bytes
		if _, taken := r.there[name]; !taken && !r.in.has(name) {
			r.kept, err = r.begin(ctx, name, above)
			return err
		}
	}
}

// commit makes the restore visible. Users come last: they must not find an empty default map.
func (r *restore) commit(ctx context.Context) error {
	if s := r.visible; s != nil {
		err := s.step(ctx, kv.StepSwap)
		if problem.CodeOf(err) == problem.OutcomeUnknown {
			return problem.Errorf(problem.OutcomeUnknown, "map %s may or may not be restored, because its primary did not answer: see client -status, and repeat the command with -replace", s.Name)
		}
		if err != nil {
			return unchanged(fmt.Errorf("map %s: %w", s.Name, err))
		}
		if r.saved == nil {
			return nil
		}
	}
	err := r.end(ctx, wire.EndRestore{Saved: r.saved}, r.hidden...)
	if err != nil && r.visible != nil {
		return fmt.Errorf("map %s is restored, but the other maps, users and settings may not be: %w. If they are missing, repeat the command with -replace", r.visible.Name, err)
	}
	return err
}

func (r *restore) end(ctx context.Context, order wire.EndRestore, stages ...*stage) error {
	for _, s := range stages {
		order.Maps = append(order.Maps, s.of)
	}
	return r.Order(ctx, http.MethodPut, wire.PathRestore, order, new(struct{}))
}

// keep moves the former keys of a map from its stage to the map r.kept.
func (r *restore) keep(ctx context.Context, s *stage) error {
	primary, end := r.Primary(s.of)
	defer end()
	first, all, err := pages(ctx, primary.Range, kv.RangeRequest{Map: s.of, Source: kv.FromStage})
	if err == nil && (first.Details.Stage.ID != s.id || !first.Details.Stage.Swapped) {
		return problem.Errorf(problem.StaleVersion, "another restore or a forced takeover has changed map %s meanwhile: see client -history", s.Name)
	}
	if err == nil {
		err = r.kept.fill(ctx, mapLine{Revision: first.Details.Stage.Revision, Keys: first.Count}, all)
	}
	if err == nil {
		err = r.kept.step(ctx, kv.StepSwap)
	}
	if err == nil {
		err = r.end(ctx, wire.EndRestore{}, r.kept)
	}
	if err == nil {
		err = s.send(ctx, primary, kv.Restore{Step: kv.StepRelease})
	}
	if err != nil {
		return fmt.Errorf("map %s is restored, but its former keys are not yet moved to map %s: %w. They are not lost: repeat the command to move them", s.Name, r.kept.Name, err)
	}
	s.Kept = r.kept.Name
	return nil
}

// abort removes what clients do not see. If that fails, the next restore does it.
func (r *restore) abort(ctx context.Context) {
	if r.kept != nil {
		r.hidden = append(r.hidden, r.kept)
	}
	if len(r.hidden) > 0 {
		_ = r.end(ctx, wire.EndRestore{Abort: true}, r.hidden...)
	}
	if r.visible != nil {
		_ = r.visible.step(ctx, kv.StepAbort)
	}
}
