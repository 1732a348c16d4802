package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"time"

	"understudy.example/client/internal/admin"
	"understudy.example/client/internal/show"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// compareTimeout bounds the wait for the primary's revision before reading a named node's replica. It is short because
// such reads matter most when there is no primary.
const compareTimeout = 2 * time.Second

// nodeNameHint suggests an alternative in the errors of "-get-state standby".
const nodeNameHint = "-get-state NAME shows a node's replica even if it is behind"

// getState prints the replica of a map held by the primary, a standby or a named node.
//
// The cluster status cannot prove that a replica has every acknowledged write: a monitor's in-sync set may be stale,
// and an in-sync standby applies a write only after it is acknowledged. The client therefore gets the map's revision
// with a linearizable read and requires the replica to have reached it.
func (r runner) getState(ctx context.Context) error {
	response, err := r.readReplica(ctx)
	if problem.CodeOf(err) == problem.Expiring {
		r.notify("the primary is deleting expired keys; waiting until it has finished")
	}
	for problem.CodeOf(err) == problem.Expiring && ctx.Err() == nil {
		response, err = r.readReplica(ctx)
	}
	if problem.CodeOf(err) == problem.Forbidden {
		return fmt.Errorf("map %s: %w", cmp.Or(r.args.mapName, protocol.DefaultMapName), err)
	}
	if err != nil {
		return err
	}
	if _, err := responseRevision(response); err != nil {
		return err
	}

	state, err := admin.Decode[map[string]any](response)
	if err != nil {
		return err
	}
	return show.JSON(r.Stdout, state)
}

// readReplica reads the replica given by the operand. It fails with the code expiring while the primary is
// deleting many expired keys. Each call has the whole timeout, so waiting for that leaves enough time for the read.
func (r runner) readReplica(ctx context.Context) (*admin.Response, error) {
	switch r.args.operand {
	case "primary":
		return r.monitors.Do(ctx, r.replicaRequest("primary", map[string]string{wire.HeaderReportExpiring: "true"}))
	case "standby":
		return r.awaitStandby(ctx)
	}
	return r.readNode(ctx)
}

// awaitStandby is like readStandby, but waits longer while the monitors expect a standby.
func (r runner) awaitStandby(ctx context.Context) (*admin.Response, error) {
	wait := r.args.standbyWait()
	ctx, cancel := context.WithTimeout(ctx, wait)
	defer cancel()

	start := time.Now()
	r.monitors = r.monitors.Announcing(wait)
	response, err := r.readStandby(ctx)
	r.monitors = r.monitors.Quiet()
	for retries := 0; problem.CodeOf(err) == problem.NoPrimary && wait > r.args.timeout; retries++ {
		cluster, statusErr := r.monitors.Cluster(ctx)
		if _, ok := errors.AsType[*admin.UnreachableError](statusErr); ok && ctx.Err() == nil {
			return nil, statusErr
		}
		if !r.expectsStandby(cluster) {
			break
		}
		if retries == 0 {
			r.notify(fmt.Sprintf("a standby is expected; retrying for up to %s", (wait - time.Since(start)).Round(time.Second)))
		}

		response, err = r.readStandby(ctx)
		if err != nil && errors.Is(ctx.Err(), context.DeadlineExceeded) {
			return nil, problem.Errorf(problem.NoPrimary,
				"no standby has caught up after %s: see understudy status; %s", wait, nodeNameHint)
		}
	}
	return response, err
}

// expectsStandby reports whether the status is from a monitor and the selected map should have a standby.
func (r runner) expectsStandby(cluster wire.Cluster) bool {
	return cluster.SourceNode == "" && slices.ContainsFunc(cluster.Maps, func(m wire.MapStatus) bool {
		return m.Name == cmp.Or(r.args.mapName, protocol.DefaultMapName) && expectedReplicas(cluster, m) > 1
	})
}

// readStandby waits for a standby that has applied every acknowledged write, and reads its replica.
func (r runner) readStandby(ctx context.Context) (*admin.Response, error) {
	ctx, cancel := context.WithTimeout(ctx, r.args.timeout)
	defer cancel()

	latest, err := r.latestRevision(ctx)
	if problem.CodeOf(err) == problem.NoPrimary {
		return nil, fmt.Errorf("only the primary knows whether a standby has every acknowledged write: %w; %s",
			err, nodeNameHint)
	}
	if err != nil {
		return nil, err
	}

	req := r.replicaRequest("such standby", map[string]string{
		wire.HeaderConsistency: wire.Session, wire.HeaderRevision: latest.String(),
	})
	req.BlockedNotice = "no standby is in sync yet"

	response, err := r.monitors.Do(ctx, req)
	if problem.CodeOf(err) == problem.NoPrimary {
		return nil, fmt.Errorf("found no standby with every acknowledged write: %w; %s", err, nodeNameHint)
	}
	return response, err
}

// readNode performs a stale read of a node's replica, and warns if it is or may be behind.
func (r runner) readNode(ctx context.Context) (*admin.Response, error) {
	ctx, cancel := context.WithTimeout(ctx, r.args.timeout)
	defer cancel()

	compareCtx, cancelCompare := context.WithTimeout(ctx, min(compareTimeout, r.args.timeout/2))
	defer cancelCompare()
	latest, primaryErr := r.latestRevision(compareCtx)
	if problem.CodeOf(primaryErr) == problem.Expiring {
		return nil, primaryErr
	}

	header := map[string]string{wire.HeaderConsistency: wire.Stale}
	if primaryErr == nil {
		// The node waits briefly for this revision, so that an in-sync standby is not reported as behind.
		header[wire.HeaderRevision] = latest.String()
	}
	response, err := r.monitors.Do(ctx, r.replicaRequest("running node "+r.args.operand, header))
	if err != nil {
		return nil, err
	}
	replicaRev, err := responseRevision(response)
	switch {
	case err != nil:
		return nil, err
	case primaryErr != nil:
		r.notify(fmt.Sprintf("the replica on %s may be behind: it is at revision %s, and no primary responded",
			r.args.operand, replicaRev))
	case replicaRev < latest:
		r.notify(fmt.Sprintf("the replica on %s is behind: it is at revision %s, and the primary at %s",
			r.args.operand, replicaRev, latest))
	}
	return response, nil
}

// latestRevision returns a revision of the map that includes every write acknowledged before the call, and the
// deletion of every key that had expired by then.
func (r runner) latestRevision(ctx context.Context) (kv.Revision, error) {
	req := admin.Request{Method: http.MethodGet, Path: r.dataPath("/kv?limit=1"), BlocksOn: "primary", ExpectsJSON: true}
	req.Header = map[string]string{wire.HeaderReportExpiring: "true"}
	response, err := r.monitors.Do(ctx, req)
	if err != nil {
		return 0, err
	}
	return responseRevision(response)
}

// replicaRequest returns a read of the whole replica given by the operand. For blocksOn, see [admin.Request].
func (r runner) replicaRequest(blocksOn string, header map[string]string) admin.Request {
	path := r.dataPath("/state?from=" + url.QueryEscape(r.args.operand))
	return admin.Request{Method: http.MethodGet, Path: path, Header: header, BlocksOn: blocksOn, ExpectsJSON: true}
}

// dataPath returns the URL path of the selected map, followed by rest.
func (r runner) dataPath(rest string) string {
	if r.args.mapName == "" {
		return "/v1" + rest
	}
	return wire.PathMaps + "/" + url.PathEscape(r.args.mapName) + rest
}

// responseRevision returns the revision reported in a response.
func responseRevision(response *admin.Response) (kv.Revision, error) {
	revision, err := kv.ParseRevision(response.Header.Get(wire.HeaderRevision))
	if err != nil {
		return 0, fmt.Errorf("the response has no revision (is this a monitor?): %w", err)
	}
	return revision, nil
}
