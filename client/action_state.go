package main

import (
	"context"
	"fmt"
	"net/http"
	"net/url"
	"time"

	"understudy.example/client/internal/admin"
	"understudy.example/client/internal/show"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/wire"
)

// compareWithin bounds the wait for the primary before a named node is read. That copy is needed most
// when there is no primary.
const compareWithin = 2 * time.Second

// getState prints a replica's copy of a map.
//
// The status cannot tell whether a copy has every acknowledged write. A monitor's in-sync set may be old,
// and a standby in sync applies a write only after it was acknowledged. So the client compares revisions:
// first a linearizable read gives that of the map, then the copy must have reached it.
func (a action) getState(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, a.in.timeout)
	defer cancel()
	var answer *admin.Answer
	var err error
	switch a.in.operand {
	case "primary":
		answer, err = a.readCopy(ctx, "primary", nil)
	case "standby":
		answer, err = a.readStandby(ctx)
	default:
		answer, err = a.readNode(ctx)
	}
	if err != nil {
		return err
	}
	state, err := admin.Decode[map[string]any](answer)
	if err != nil {
		return err
	}
	return show.JSON(a.Stdout, state)
}

// readStandby waits for a standby that has applied every acknowledged write, and reads its copy.
func (a action) readStandby(ctx context.Context) (*admin.Answer, error) {
	newest, err := a.newestRevision(ctx)
	if problem.CodeOf(err) == problem.NoPrimary {
		return nil, fmt.Errorf("only the primary knows whether a standby has every acknowledged write: %w; %s", err, nameANode)
	}
	if err != nil {
		return nil, err
	}
	answer, err := a.readCopy(ctx, "such standby", map[string]string{
		wire.HeaderConsistency: wire.Session, wire.HeaderRevision: newest.String(),
	})
	if problem.CodeOf(err) == problem.NoPrimary {
		return nil, fmt.Errorf("found no standby with every acknowledged write: %w; %s", err, nameANode)
	}
	return answer, err
}

const nameANode = "-get-state NAME shows a node's copy as it is"

// readNode reads the copy of a node as it is. It warns if the copy is behind, or may be.
func (a action) readNode(ctx context.Context) (*admin.Answer, error) {
	comparing, cancel := context.WithTimeout(ctx, min(compareWithin, a.in.timeout/2))
	defer cancel()
	newest, unconfirmed := a.newestRevision(comparing)
	header := map[string]string{wire.HeaderConsistency: wire.Stale}
	if unconfirmed == nil {
		header[wire.HeaderRevision] = newest.String() // the node waits a moment for it, so one in sync is not behind
	}
	answer, err := a.readCopy(ctx, "running node "+a.in.operand, header)
	if err != nil {
		return nil, err
	}
	shown, err := revisionOf(answer)
	switch {
	case err != nil:
		return nil, err
	case unconfirmed != nil:
		fmt.Fprintf(a.Stderr, "client: the copy of %s may be behind: it is at revision %s, and no primary has answered\n",
			a.in.operand, shown)
	case shown < newest:
		fmt.Fprintf(a.Stderr, "client: the copy of %s is behind: it is at revision %s, and the primary at %s\n",
			a.in.operand, shown, newest)
	}
	return answer, nil
}

// newestRevision returns a revision of the map that includes every write acknowledged before the call.
func (a action) newestRevision(ctx context.Context) (kv.Revision, error) {
	answer, err := a.api.Do(ctx, admin.Request{Method: http.MethodGet, Path: a.dataPath("/kv?limit=1"), Awaits: "primary"})
	if err != nil {
		return 0, err
	}
	return revisionOf(answer)
}

// readCopy reads the whole map from the replica that the command names. awaits is as in a [admin.Request].
func (a action) readCopy(ctx context.Context, awaits string, header map[string]string) (*admin.Answer, error) {
	path := a.dataPath("/state?from=" + url.QueryEscape(a.in.operand))
	return a.api.Do(ctx, admin.Request{Method: http.MethodGet, Path: path, Header: header, Awaits: awaits})
}

// dataPath returns a path below that of the command's map.
func (a action) dataPath(rest string) string {
	if a.in.mapName == "" {
		return "/v1" + rest
	}
	return wire.PathMaps + "/" + url.PathEscape(a.in.mapName) + rest
}

// revisionOf returns the revision of the state that an answer shows.
func revisionOf(answer *admin.Answer) (kv.Revision, error) {
	revision, err := kv.ParseRevision(answer.Header.Get(wire.HeaderRevision))
	if err != nil {
		return 0, fmt.Errorf("the answer has no revision (is this a monitor?): %w", err)
	}
	return revision, nil
}
