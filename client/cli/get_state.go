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

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/admin"
	"understudy.example/client/internal/show"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/flags"
	"understudy.example/pkg/transport/wire"
)

// compareTimeout bounds the wait for the primary's revision before reading a named node's replica. It is short because
// such reads matter most when there is no primary.
const compareTimeout = 2 * time.Second

// nodeNameHint suggests an alternative in the errors of "-get-state standby".
const nodeNameHint = "-get-state NAME shows a node's replica even if it is behind"

// getStateCommand implements -get-state.
type getStateCommand struct {
	replica string // "primary", "standby" or a node name
	mapName string
}

func (c *getStateCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:     "get-state primary|standby|NODE",
		Aliases: "get_state",
		Short:   "Print a node's replica of the map as JSON",
		Long: `

For primary and standby, it waits for a replica with every acknowledged write.
While the monitor expects a standby, the default timeout for it is 30s.
For a node name, it prints that replica as it is, and warns if it is behind.

Once the transfer has begun, --timeout limits only the time without progress.
Output above 4 MiB is streamed, so it is incomplete if the command fails.`,

		MinArgs: 1,
		Name:    &c.replica,
		MapName: &c.mapName,
		Route:   framework.ToAny,
	}
}

// Run prints the replica of a map held by the primary, a standby or a named node.
//
// The cluster status cannot prove that a replica has every acknowledged write: a monitor's in-sync set may be stale,
// and an in-sync standby applies a write only after it is acknowledged. The client therefore gets the map's revision
// with a linearizable read and requires the replica to have reached it.
func (c *getStateCommand) Run(ctx context.Context, s framework.Session) error {
	isEmpty := true
	err := printState(ctx, s, func(out *show.State) error {
		response, err := c.openReplica(ctx, s)
		if err != nil {
			return err
		}
		defer response.Stream.Close()
		stop := context.AfterFunc(ctx, response.Stream.Close)
		defer stop()

		if _, err := responseRevision(response); err != nil {
			return err
		}

		// If this transfer breaks off, the next one starts at another address.
		s.Monitors = s.Monitors.After(response.Stream)
		return decodeState(response.Stream, func(name string, value []byte) error {
			isEmpty = false
			return out.Add(ctx, name, value)
		})
	})

	if err == nil && isEmpty {
		s.SuggestMap(ctx, c.mapName)
	}
	return err
}

// openReplica waits until the replica's response begins. The caller must close its stream.
func (c *getStateCommand) openReplica(ctx context.Context, s framework.Session) (*admin.Response, error) {
	response, err := c.readReplica(ctx, s)
	if problem.CodeOf(err) == problem.Expiring {
		s.Notify("the primary is deleting expired keys; waiting until it has finished")
	}
	for problem.CodeOf(err) == problem.Expiring && ctx.Err() == nil {
		response, err = c.readReplica(ctx, s)
	}

	if problem.CodeOf(err) == problem.Forbidden {
		return nil, fmt.Errorf("map %s: %w", cmp.Or(c.mapName, protocol.DefaultMapName), err)
	}
	return response, err
}

// readReplica requests the replica given by the operand. It fails with the code expiring while the primary is
// deleting many expired keys. Each call has the whole timeout, so waiting for that leaves enough time for the read.
func (c *getStateCommand) readReplica(ctx context.Context, s framework.Session) (*admin.Response, error) {
	switch c.replica {
	case "primary":
		return s.Monitors.Do(ctx, c.replicaRequest("primary", map[string]string{wire.HeaderReportExpiring: "true"}))
	case "standby":
		return c.awaitStandby(ctx, s)
	}

	// Only the cluster can tell a mistyped role from a node with a name such as standby2.
	response, err := c.readNode(ctx, s)
	if role := flags.Closest(c.replica, "primary", "standby"); role != "" && problem.CodeOf(err) == problem.NotFound {
		return nil, fmt.Errorf("%w; did you mean %q?", err, role)
	}
	return response, err
}

// awaitStandby is like readStandby, but waits longer while the monitors expect a standby.
func (c *getStateCommand) awaitStandby(ctx context.Context, s framework.Session) (*admin.Response, error) {
	wait := standbyWait(s)
	ctx, cancel := context.WithTimeout(ctx, wait)
	defer cancel()

	start := time.Now()
	s.Monitors = s.Monitors.Announcing(wait)
	response, err := c.readStandby(ctx, s)
	s.Monitors = s.Monitors.Quiet()

	for retries := 0; problem.CodeOf(err) == problem.NoPrimary && wait > s.Timeout; retries++ {
		cluster, statusErr := s.Monitors.Cluster(ctx)
		if _, ok := errors.AsType[*admin.UnreachableError](statusErr); ok && ctx.Err() == nil {
			return nil, statusErr
		}
		if !c.expectsStandby(cluster) {
			break
		}
		if retries == 0 {
			s.Notify(fmt.Sprintf("a standby is expected; retrying for up to %s", (wait - time.Since(start)).Round(time.Second)))
		}

		response, err = c.readStandby(ctx, s)
		if err != nil && errors.Is(ctx.Err(), context.DeadlineExceeded) {
			return nil, problem.Errorf(problem.NoPrimary,
				"no standby has caught up after %s: see understudy status; %s", wait, nodeNameHint)
		}
	}
	return response, err
}

// expectsStandby reports whether the status is from a monitor and the selected map should have a standby.
func (c *getStateCommand) expectsStandby(cluster wire.Cluster) bool {
	return cluster.SourceNode == "" && slices.ContainsFunc(cluster.Maps, func(m wire.MapStatus) bool {
		return m.Name == cmp.Or(c.mapName, protocol.DefaultMapName) && expectedReplicas(cluster, m) > 1
	})
}

// readStandby waits for a standby that has applied every acknowledged write, and reads its replica.
func (c *getStateCommand) readStandby(ctx context.Context, s framework.Session) (*admin.Response, error) {
	ctx, cancel := context.WithTimeout(ctx, s.Timeout)
	defer cancel()

	latest, err := c.latestRevision(ctx, s)
	if problem.CodeOf(err) == problem.NoPrimary {
		return nil, fmt.Errorf("only the primary knows whether a standby has every acknowledged write: %w; %s",
			err, nodeNameHint)
	}
	if err != nil {
		return nil, err
	}

	req := c.replicaRequest("such standby", map[string]string{
		wire.HeaderConsistency: wire.Session, wire.HeaderRevision: latest.String(),
	})
	req.BlockedNotice = "no standby is in sync yet"

	response, err := s.Monitors.Do(ctx, req)
	if problem.CodeOf(err) == problem.NoPrimary {
		return nil, fmt.Errorf("found no standby with every acknowledged write: %w; %s", err, nodeNameHint)
	}
	return response, err
}

// readNode performs a stale read of a node's replica, and warns if it is or may be behind.
func (c *getStateCommand) readNode(ctx context.Context, s framework.Session) (*admin.Response, error) {
	ctx, cancel := context.WithTimeout(ctx, s.Timeout)
	defer cancel()

	compareCtx, cancelCompare := context.WithTimeout(ctx, min(compareTimeout, s.Timeout/2))
	defer cancelCompare()
	latest, primaryErr := c.latestRevision(compareCtx, s)
	if problem.CodeOf(primaryErr) == problem.Expiring {
		return nil, primaryErr
	}

	header := map[string]string{wire.HeaderConsistency: wire.Stale}
	if primaryErr == nil {
		// The node waits briefly for this revision, so that an in-sync standby is not reported as behind.
		header[wire.HeaderRevision] = latest.String()
	}
	response, err := s.Monitors.Do(ctx, c.replicaRequest("running node "+c.replica, header))
	if err != nil {
		return nil, err
	}

	replicaRev, err := responseRevision(response)
	switch {
	case err != nil:
		response.Stream.Close()
		return nil, err
	case primaryErr != nil:
		s.Notify(fmt.Sprintf("the replica on %s may be behind: it is at revision %s, and no primary responded",
			c.replica, replicaRev))
	case replicaRev < latest:
		s.Notify(fmt.Sprintf("the replica on %s is behind: it is at revision %s, and the primary at %s",
			c.replica, replicaRev, latest))
	}
	return response, nil
}

// latestRevision returns a revision of the map that includes every write acknowledged before the call, and the
// deletion of every key that had expired by then.
func (c *getStateCommand) latestRevision(ctx context.Context, s framework.Session) (kv.Revision, error) {
	req := admin.Request{Method: http.MethodGet, Path: c.dataPath("/kv?limit=1"), BlocksOn: "primary", IsStreamed: true}
	req.Header = map[string]string{wire.HeaderReportExpiring: "true"}
	response, err := s.Monitors.Do(ctx, req)
	if err != nil {
		return 0, err
	}

	response.Stream.Close() // Only the header is needed, and the first value may be large.
	return responseRevision(response)
}

// replicaRequest returns a read of the whole replica given by the operand. For blocksOn, see [admin.Request].
func (c *getStateCommand) replicaRequest(blocksOn string, header map[string]string) admin.Request {
	path := c.dataPath("/state?from=" + url.QueryEscape(c.replica))
	return admin.Request{Method: http.MethodGet, Path: path, Header: header, BlocksOn: blocksOn, IsStreamed: true}
}

// dataPath returns the URL path of the selected map, followed by rest.
func (c *getStateCommand) dataPath(rest string) string {
	if c.mapName == "" {
		return "/v1" + rest
	}
	return wire.PathMaps + "/" + url.PathEscape(c.mapName) + rest
}

// responseRevision returns the revision reported in a response.
func responseRevision(response *admin.Response) (kv.Revision, error) {
	revision, err := kv.ParseRevision(response.Header.Get(wire.HeaderRevision))
	if err != nil {
		return 0, fmt.Errorf("the response has no revision (is this a monitor?): %w", err)
	}
	return revision, nil
}
