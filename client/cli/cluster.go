package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"understudy.example/client/internal/admin"
	"understudy.example/client/internal/show"
	"understudy.example/pkg/diagnose"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
	"understudy.example/pkg/webui"
)

// This file implements the cluster administration commands: maps, events, settings, primaries, nodes and monitors.

// rateInterval is the interval between the two samples from which map list computes write rates.
const rateInterval = 500 * time.Millisecond

// listMaps prints all maps. The table includes write rates and takes two samples; JSON output takes one.
func (r runner) listMaps(ctx context.Context) error {
	before, err := r.monitors.Maps(ctx)
	if err != nil {
		return err
	}
	if r.args.json {
		return show.JSON(r.Stdout, before)
	}
	start := time.Now()
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(rateInterval):
	}
	current, err := r.monitors.Maps(ctx)
	if err != nil {
		return err
	}
	return show.Maps(r.Stdout, before, current, time.Since(start))
}

func (r runner) listNodes(ctx context.Context) error {
	status, err := r.monitors.Cluster(ctx)
	switch {
	case err != nil:
		return err
	case r.args.json:
		return show.JSON(r.Stdout, append([]wire.NodeStatus{}, status.Nodes...))
	}
	return show.Nodes(r.Stdout, status)
}

func checkMapName(args *arguments) error { return protocol.CheckName("map", args.operand) }

func (r runner) createMap(ctx context.Context) error {
	if r.args.ifAbsent {
		err := sendRequest(ctx, r, http.MethodGet, r.operandPath(wire.PathMaps), nil, func(m wire.MapResponse) string {
			return "map " + m.Name + " already exists"
		})
		if problem.CodeOf(err) != problem.NoSuchMap {
			return err
		}
	}

	req := wire.MapRequest{Name: r.args.operand}
	return sendRequest(ctx, r, http.MethodPost, wire.PathMaps, req, func(created wire.MapResponse) string {
		text := "created map " + created.Name + " on " + strings.Join(created.Members, ", ") +
			", with " + created.Primary + " as primary"
		if !created.Serving {
			text += "; not serving yet: see understudy map list"
		}
		return text
	})
}

func checkDeleteMap(args *arguments) error {
	if err := checkMapName(args); err != nil {
		return err
	}
	if args.confirmation != args.operand {
		return fmt.Errorf("this deletes all data in map %s: confirm with --yes %s",
			args.operand, args.operand)
	}
	return nil
}

func (r runner) deleteMap(ctx context.Context) error {
	query := url.Values{"yes": {r.args.operand}}
	if r.args.change.ConfirmStopped {
		query.Set("confirm_stopped", "true")
	}
	path := r.operandPath(wire.PathMaps) + "?" + query.Encode()
	return sendRequest(ctx, r, http.MethodDelete, path, nil, func(deleted wire.MapResponse) string {
		text := "deleted map " + deleted.Name + " and all its data"
		if deleted.Unconfirmed != "" {
			text += "; " + deleted.Unconfirmed + " has not confirmed the deletion and may still serve clients"
		}
		return text
	})
}

func checkEvents(args *arguments) error {
	if args.follow { // only monitors store the history
		args.command.route = toAny
	}
	return nil
}

func (r runner) eventsOrHistory(ctx context.Context) error {
	if r.args.follow {
		return r.events(ctx)
	}
	return r.history(ctx)
}

// events prints each map's primary and then streams new events until interrupted.
func (r runner) events(ctx context.Context) error {
	lastPrinted := map[protocol.MapID]wire.PrimaryEvent{}
	err := r.monitors.Events(ctx, func(e admin.Event) error {
		if r.args.json {
			return show.JSONLine(r.Stdout, e)
		}
		if e.History != nil {
			return show.HistoryLine(r.Stdout, *e.History)
		}
		current := *e.Primary
		current.Version = 0 // the version is not printed, so ignore changes to it
		if current == lastPrinted[current.Map] {
			return nil
		}
		lastPrinted[current.Map] = current
		return show.PrimaryLine(r.Stdout, time.Now(), current)
	})
	return ignoreInterrupt(ctx, err)
}

func checkSettings(args *arguments) error {
	_, err := parseSettings(args.operands)
	return err
}

// changeSettings implements config set. The changes are applied atomically.
func (r runner) changeSettings(ctx context.Context) error {
	changes, err := parseSettings(r.args.operands)
	if err != nil {
		return err
	}
	path := wire.PathConfig
	if r.args.change.Force {
		path += "?force=true"
	}
	return sendRequest(ctx, r, http.MethodPatch, path, changes, func(current wire.ConfigResponse) string {
		var changed []string
		for _, s := range current.List() {
			if _, ok := changes[jsonName(s.Name)]; ok {
				changed = append(changed, s.Name+"="+s.Value)
			}
		}
		text := "updated settings: " + strings.Join(changed, " ")
		if current.Paused {
			text += "; automatic failover is paused"
		}
		if current.Warning != "" {
			text += "; " + current.Warning
		}
		return text
	})
}

// parseSettings parses NAME=VALUE pairs into the settings' JSON names and types.
func parseSettings(pairs []string) (map[string]any, error) {
	changes := map[string]any{}
	for _, pair := range pairs {
		name, value, ok := strings.Cut(strings.TrimSpace(pair), "=")
		if !ok || value == "" {
			return nil, fmt.Errorf("%q is not of the form NAME=VALUE, for example replication-factor=3", pair)
		}
		all := protocol.DefaultSettings().List()
		i := slices.IndexFunc(all, func(s protocol.Setting) bool { return jsonName(s.Name) == jsonName(name) })
		if i < 0 {
			return nil, fmt.Errorf("unknown setting %q: see understudy config list", name)
		}
		if _, dup := changes[jsonName(name)]; dup {
			return nil, fmt.Errorf("%s is specified more than once", name)
		}
		typed, err := parseSettingValue(all[i].Value, value)
		if err != nil {
			return nil, fmt.Errorf("invalid value for %s: %w", name, err)
		}
		changes[jsonName(name)] = typed
	}
	return changes, nil
}

// parseSettingValue converts value to the type of example, the setting's default: an integer, a boolean or a string.
func parseSettingValue(example, value string) (any, error) {
	if _, err := strconv.Atoi(example); err == nil {
		n, err := strconv.Atoi(value)
		if err != nil {
			return nil, fmt.Errorf("%q is not an integer", value)
		}
		return n, nil
	}
	if _, err := strconv.ParseBool(example); err == nil {
		if value != "true" && value != "false" {
			return nil, fmt.Errorf("expected true or false, got %q", value)
		}
		return value == "true", nil
	}
	return value, nil // the monitor validates strings such as durations
}

// jsonName returns a setting's JSON field name.
func jsonName(name string) string { return strings.ReplaceAll(name, "-", "_") }

// checkFailover validates the failover flags. A forced failover requires a target and a reason.
func checkFailover(args *arguments) error {
	switch req := args.change; {
	case args.dryRun && (req.Force || req.ConfirmStopped || len(req.Discard) > 0 || cmp.Or(req.To, req.Map, req.Reason) != ""):
		return errors.New("--dry-run reports on all maps and nodes, and cannot be combined with other flags")
	case req.Force && (req.To == "" || req.Reason == ""):
		return errors.New("--force may lose acknowledged writes: " +
			"it requires --to NAME, and --reason TEXT for the event history")
	case req.ConfirmStopped && !req.Force:
		return errors.New("--confirm-stopped requires --to NAME --force --reason TEXT")
	case len(req.Discard) > 0 && !req.Force:
		return errors.New("--discard requires --to NAME --force --reason TEXT")
	}
	return nil
}

// addDiscarded parses a --discard value, a comma-separated list of node names.
func (a *arguments) addDiscarded(text string) error {
	for name := range strings.SplitSeq(text, ",") {
		if err := protocol.CheckName("node", name); err != nil {
			return err
		}
		a.change.Discard = append(a.change.Discard, name)
	}
	return nil
}

func (r runner) failover(ctx context.Context) error {
	if r.args.dryRun {
		return r.explain(ctx)
	}
	return r.changePrimary(ctx, "failover")
}

func (r runner) switchover(ctx context.Context) error { return r.changePrimary(ctx, "switchover") }

// changePrimary requests a switchover or failover. kind is the last element of the request path.
func (r runner) changePrimary(ctx context.Context, kind string) error {
	to := r.args.change.To
	send := func(c *admin.Client, ctx context.Context) (wire.PrimaryChangeResponse, error) {
		changed, err := admin.Send[wire.PrimaryChangeResponse](ctx, c, http.MethodPost, "/v1/"+kind, r.args.change)
		if kind == "switchover" && to != "" && problem.CodeOf(err) == problem.StaleVersion {
			// The monitors reject a switchover to the current primary. Report success instead, so that a timer can run
			// "switchover --to NAME" periodically to pin the primary to a preferred node.
			if m, readErr := c.Map(ctx, r.args.mapName); readErr == nil && m.Primary == to && m.Serving {
				return wire.PrimaryChangeResponse{Map: m.Name, From: to, To: to, Epoch: m.Epoch}, nil
			}
		}
		return changed, err
	}
	return printResult(send, func(w io.Writer, changed wire.PrimaryChangeResponse) error {
		var change webui.Change
		if changed.Kind != "" {
			_, change = r.awaitChange(ctx, changed.Map, changed.Epoch)
		}
		return show.PrimaryChanged(w, changed, change)
	})(r, ctx)
}

func checkMaintenance(args *arguments) error {
	if state := args.operands[1]; args.operand == "" || (state != "on" && state != "off") {
		return errors.New("expected a node name followed by on or off")
	}
	return nil
}

func (r runner) setMaintenance(ctx context.Context) error {
	name, on := r.args.operand, r.args.operands[1] == "on"
	path := pathNodes + "/" + url.PathEscape(name) + "/maintenance" + r.forceQuery()
	return sendRequest(ctx, r, http.MethodPut, path, wire.Maintenance{On: on}, func(status wire.Maintenance) string {
		switch {
		case status.NeededReason != "":
			return status.Node + " is in maintenance, but do not stop it or remove its data yet: " + status.NeededReason
		case status.On:
			return status.Node + " is in maintenance and no map depends on it; end it with understudy node maintenance " + status.Node + " off"
		}
		return status.Node + " is no longer in maintenance"
	})
}

// admitNode implements node admit, which reports that a node's data directory has moved to another machine or, with
// --confirm-stopped, has been replaced by a new one there.
func (r runner) admitNode(ctx context.Context) error {
	if r.args.change.ConfirmStopped {
		send := func(c *admin.Client, ctx context.Context) (wire.MoveResponse, error) {
			return c.AdmitReplacement(ctx, r.args.operand)
		}
		return printResult(send, show.Admitted)(r, ctx)
	}
	return sendRequest(ctx, r, http.MethodPost, r.operandPath(pathNodes)+"/moved", nil, func(m wire.MoveResponse) string {
		return fmt.Sprintf("the in-sync replica of %s is now at %s (previously %s)", m.Node, m.Address, m.From)
	})
}

// forceQuery returns the URL query for --force, or "" if the flag is unset.
func (r runner) forceQuery() string {
	if r.args.change.Force {
		return "?force=true"
	}
	return ""
}

func (r runner) removeNode(ctx context.Context) error {
	path := r.operandPath(pathNodes) + r.forceQuery()
	return sendRequest(ctx, r, http.MethodDelete, path, nil, func(removed wire.RemoveResponse) string {
		return removed.Node + " was removed: " + removed.NextSteps
	})
}

func checkRecover(args *arguments) error {
	switch {
	case args.change.Reason == "":
		return errors.New("--reason TEXT is required for the event history")
	case args.changedFlags["to"] && args.operand == "":
		return errors.New("--to is empty")
	}
	return nil
}

// rebuild rebuilds a lost registry from the nodes. It prints the nodes' reports even if the rebuild is rejected,
// because the operator needs them to choose another node.
func (r runner) rebuild(ctx context.Context) error {
	req := wire.RebuildRequest{Node: r.args.operand, Reason: r.args.change.Reason, Force: r.args.change.Force}
	rebuilt, err := admin.Send[wire.RebuildResponse](ctx, r.monitors, http.MethodPost, wire.PathRebuild, req)
	switch {
	case problem.CodeOf(err) == problem.WouldLoseData || problem.CodeOf(err) == problem.NotFound:
		if evidence, readErr := r.monitors.Evidence(ctx); readErr == nil {
			_ = show.Evidence(r.Stderr, evidence.Reports) // the rejection is the error to report
		}
		return err
	case err != nil:
		return err
	case r.args.json:
		return show.JSON(r.Stdout, rebuilt)
	}
	return show.Rebuilt(r.Stdout, rebuilt)
}

func checkNewMonitor(args *arguments) error {
	name, address := args.operands[0], args.operands[1]
	switch {
	case name == "" || wire.IsWitnessAddress(name): // do not echo the URL, which may contain an access key
		return errors.New("expected a name followed by an address")
	case wire.IsWitnessAddress(address):
		return wire.CheckBucketURL(address)
	}
	if host, port, err := net.SplitHostPort(address); err != nil || host == "" || port == "" {
		return fmt.Errorf("%q is neither host:port nor https://HOST/BUCKET/PREFIX", address)
	}
	return nil
}

func (r runner) addMonitor(ctx context.Context) error {
	req := wire.MonitorRequest{Name: r.args.operands[0], Address: r.args.operands[1]}
	return sendRequest(ctx, r, http.MethodPost, wire.PathMonitors, req, describeMonitors)
}

func (r runner) removeMonitor(ctx context.Context) error {
	return sendRequest(ctx, r, http.MethodDelete, r.operandPath(wire.PathMonitors), nil, describeMonitors)
}

// describeMonitors lists the monitors and the witness after a membership change, and warns if the witness is not yet
// effective.
func describeMonitors(current wire.Monitors) string {
	c := wire.Cluster{Monitors: current.Monitors}
	var names []string
	for _, m := range c.MonitorProcesses() {
		names = append(names, m.Name)
	}
	text := "monitors: " + strings.Join(names, ", ")
	witness, ok := c.Witness()
	if !ok {
		return text
	}
	text += "; witness: " + witness.Name + " at " + witness.Address
	switch redundant := diagnose.Check(c, time.Now()).WithCode(diagnose.WitnessRedundant); {
	case len(redundant) > 0:
		return text + "\n" + redundant[0].String()
	case len(witness.InSync) < len(names):
		return text + "\nthe witness does not list both monitors yet: keep both machines up until understudy health exits 0"
	}
	return text
}

// finishUpgrade raises the cluster's feature level.
func (r runner) finishUpgrade(ctx context.Context) error {
	return sendRequest(ctx, r, http.MethodPost, wire.PathFinishUpgrade, nil, func(f wire.UpgradeResponse) string {
		if !f.Raised {
			return fmt.Sprintf("the cluster is already at feature level %d: no upgrade to finish", f.FeatureLevel)
		}
		return fmt.Sprintf("upgrade finalized: feature level %d is active, and older versions are rejected", f.FeatureLevel)
	})
}

// status prints the cluster status.
func (r runner) status(ctx context.Context) error {
	c, err := r.monitors.Cluster(ctx)
	if err != nil {
		return err
	}
	if !r.args.json {
		return show.Status(r.Stdout, c, show.StatusOptions{
			Wide:  r.args.format == "wide",
			Color: r.Env("NO_COLOR") == "" && r.Env("TERM") != "dumb",
		})
	}

	for i := range c.Rejected {
		c.Rejected[i].Rejection.UnsafeStep = ""
	}
	return show.JSON(r.Stdout, diagnosedStatus{c, diagnose.Check(c, time.Now())})
}

// explain prints what a failover would do. It begins with the findings of the status, so that both name the same cause.
func (r runner) explain(ctx context.Context) error {
	return printResult((*admin.Client).Explain, func(w io.Writer, e wire.Explain) error {
		c, err := r.monitors.Cluster(ctx)
		if err != nil {
			return err
		}
		return show.Explain(w, e, c)
	})(r, ctx)
}

// diagnosedStatus is the JSON output of the status command.
type diagnosedStatus struct {
	wire.Cluster
	Findings diagnose.Findings `json:"findings"`
}
