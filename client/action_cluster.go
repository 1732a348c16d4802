package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	"understudy.example/client/internal/admin"
	"understudy.example/client/internal/show"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// rateOver is the time between the two readings that give the writes a second.
const rateOver = 500 * time.Millisecond

func (a action) maps(ctx context.Context) error {
	before, err := a.api.Maps(ctx)
	if err != nil {
		return err
	}
	if a.in.json {
		return show.JSON(a.Stdout, before)
	}
	began := time.Now()
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(rateOver):
	}
	now, err := a.api.Maps(ctx)
	if err != nil {
		return err
	}
	return show.Maps(a.Stdout, before, now, time.Since(began))
}

func checkMapName(in *invocation) error {
	if err := protocol.CheckName("map", in.operand); err != nil {
		return err
	}
	return nil
}

func (a action) createMap(ctx context.Context) error {
	return give(ctx, a, http.MethodPost, wire.PathMaps, wire.MapOrder{Name: a.in.operand}, func(created wire.MapChanged) string {
		text := "created map " + created.Name + " on " + strings.Join(created.Members, ", ") + ", with " + created.Primary + " as primary"
		if !created.Serving {
			text += "; it does not serve yet: see client -maps"
		}
		return text
	})
}

func confirmDropMap(in *invocation) error {
	if in.yes != in.operand {
		return fmt.Errorf("-drop-map deletes all data of map %s: repeat its name with -yes %s", in.operand, in.operand)
	}
	return nil
}

func (a action) dropMap(ctx context.Context) error {
	q := url.Values{"yes": {a.in.operand}}
	if a.in.order.PrimaryIsStopped {
		q.Set("primary_is_stopped", "true")
	}
	return give(ctx, a, http.MethodDelete, a.path(wire.PathMaps)+"?"+q.Encode(), nil, func(dropped wire.MapChanged) string {
		text := "dropped map " + dropped.Name + ", with all its data"
		if dropped.Unconfirmed != "" {
			text += "; " + dropped.Unconfirmed + " has not confirmed that yet, and may still answer its clients"
		}
		return text
	})
}

// events prints the primary and new events until it is interrupted.
func (a action) events(ctx context.Context) error {
	known := map[protocol.MapID]wire.PrimaryEvent{}
	err := a.api.Events(ctx, func(e admin.Event) error {
		if a.in.json {
			return show.Line(a.Stdout, e)
		}
		if e.History != nil {
			return show.HistoryLine(a.Stdout, *e.History)
		}
		now := *e.Primary
		now.Version = 0 // it is internal, so do not print its changes
		if now == known[now.Map] {
			return nil
		}
		known[now.Map] = now
		return show.PrimaryLine(a.Stdout, time.Now(), now)
	})
	return untilInterrupted(ctx, err)
}

func checkSettings(in *invocation) error {
	_, err := parseSettings(in.operand)
	return err
}

// set changes settings: all that the command names, or none.
func (a action) set(ctx context.Context) error {
	changes, err := parseSettings(a.in.operand)
	if err != nil {
		return err
	}
	path := wire.PathConfig
	if a.in.order.Force {
		path += "?force=true"
	}
	return give(ctx, a, http.MethodPatch, path, changes, func(now wire.Configured) string {
		var changed []string
		for _, s := range now.List() {
			if _, named := changes[inJSON(s.Name)]; named {
				changed = append(changed, s.Name+"="+s.Value)
			}
		}
		text := "the settings are now " + strings.Join(changed, " ")
		if now.Warning != "" {
			text += "; " + now.Warning
		}
		return text
	})
}

// parseSettings reads NAME=VALUE[,...]. The result has the names and values of JSON.
func parseSettings(text string) (map[string]any, error) {
	changes := map[string]any{}
	for pair := range strings.SplitSeq(text, ",") {
		name, value, ok := strings.Cut(strings.TrimSpace(pair), "=")
		if !ok || value == "" {
			return nil, fmt.Errorf("%q is not of the form NAME=VALUE, for example want-copies=3", pair)
		}
		all := protocol.DefaultSettings().List()
		i := slices.IndexFunc(all, func(s protocol.Setting) bool { return inJSON(s.Name) == inJSON(name) })
		if i < 0 {
			return nil, fmt.Errorf("there is no setting %q: -settings lists all", name)
		}
		if _, twice := changes[inJSON(name)]; twice {
			return nil, fmt.Errorf("%s is given twice", name)
		}
		typed, err := like(all[i].Value, value)
		if err != nil {
			return nil, fmt.Errorf("%s is %w", name, err)
		}
		changes[inJSON(name)] = typed
	}
	return changes, nil
}

// like returns a value for JSON, of the same type as another value of the setting.
func like(other, value string) (any, error) {
	if _, err := strconv.Atoi(other); err == nil {
		n, err := strconv.Atoi(value)
		if err != nil {
			return nil, fmt.Errorf("a whole number, and %q is none", value)
		}
		return n, nil
	}
	if _, err := strconv.ParseBool(other); err == nil {
		if value != "true" && value != "false" {
			return nil, fmt.Errorf("true or false, and not %q", value)
		}
		return value == "true", nil
	}
	return value, nil // the monitor checks it
}

// inJSON returns the name that a setting has in JSON.
func inJSON(name string) string { return strings.ReplaceAll(name, "-", "_") }

func confirmFailover(in *invocation) error {
	switch o := in.order; {
	case o.Force && (o.To == "" || o.Reason == ""):
		return errors.New("-failover -force may lose acknowledged writes: it needs -to NAME, and -reason TEXT for the history")
	case o.PrimaryIsStopped && !o.Force:
		return errors.New("-primary-is-stopped needs -failover -to NAME -force -reason TEXT")
	}
	return nil
}

// changePrimary is -switchover and -failover, which have the names of their paths.
func (a action) changePrimary(ctx context.Context) error {
	return printed(func(c *admin.Client, ctx context.Context) (wire.PrimaryChanged, error) {
		changed, err := admin.Order[wire.PrimaryChanged](ctx, c, http.MethodPost, "/v1/"+a.in.command.name, a.in.order)
		if to := a.in.order.To; a.in.command.name == "switchover" && to != "" && problem.CodeOf(err) == problem.StaleVersion {
			// Monitors refuse a switchover to the primary. For a timer that repeats the order, it is the goal.
			if m, unread := c.Map(ctx, a.in.mapName); unread == nil && m.Primary == to && m.Serving {
				return wire.PrimaryChanged{Map: m.Name, From: to, To: to, Epoch: m.Epoch}, nil
			}
		}
		return changed, err
	}, show.PrimaryChanged)(a, ctx)
}

// pause is -pause and -resume.
func (a action) pause(ctx context.Context) error {
	return give(ctx, a, http.MethodPatch, wire.PathConfig, map[string]any{"paused": a.in.command.name == "pause"}, func(s protocol.Settings) string {
		if s.Paused {
			return "automatic failover is paused: if the primary fails, no node takes over until -resume"
		}
		return "automatic failover is on"
	})
}

func checkMaintenance(in *invocation) error {
	_, _, err := in.maintenance()
	return err
}

// maintenance parses NAME=on or NAME=off.
func (in *invocation) maintenance() (name string, on bool, err error) {
	name, state, _ := strings.Cut(in.operand, "=")
	if name == "" || state != "on" && state != "off" {
		return "", false, fmt.Errorf("%q is not of the form NAME=on or NAME=off", in.operand)
	}
	return name, state == "on", nil
}

func (a action) maintenance(ctx context.Context) error {
	name, on, err := a.in.maintenance()
	if err != nil {
		return err
	}
	path := pathNodes + "/" + url.PathEscape(name) + "/maintenance"
	if a.in.order.Force {
		path += "?force=true"
	}
	return give(ctx, a, http.MethodPut, path, wire.Maintenance{On: on}, func(set wire.Maintenance) string {
		switch {
		case set.Needed != "":
			return set.Node + " is in maintenance, but do not stop it or remove its data yet: " + set.Needed
		case set.On:
			return set.Node + " is in maintenance, and its copy is not needed, until -maintenance " + set.Node + "=off"
		}
		return set.Node + " is back from maintenance"
	})
}

func (a action) moved(ctx context.Context) error {
	return give(ctx, a, http.MethodPost, a.path(pathNodes)+"/moved", nil, func(m wire.Moved) string {
		return fmt.Sprintf("the in-sync copy of %s is now at %s, and no longer at %s", m.Node, m.Address, m.From)
	})
}

func (a action) remove(ctx context.Context) error {
	return give(ctx, a, http.MethodDelete, a.path(pathNodes), nil, func(r wire.Removed) string { return r.Node + " is removed: " + r.Why })
}

func confirmAdopt(in *invocation) error {
	if in.order.Reason == "" {
		return fmt.Errorf("-%s needs -reason TEXT, for the history", in.command.name)
	}
	return nil
}

// adopt rebuilds a lost registry from the nodes. It prints the nodes' reports too, even if the
// adoption is refused.
func (a action) adopt(ctx context.Context) error {
	o := wire.AdoptOrder{Node: a.in.operand, Reason: a.in.order.Reason, Force: a.in.order.Force}
	adopted, err := admin.Order[wire.Adopted](ctx, a.api, http.MethodPost, wire.PathAdopt, o)
	switch {
	case problem.CodeOf(err) == problem.WouldLoseData || problem.CodeOf(err) == problem.NotFound:
		if heard, unheard := a.api.Witnesses(ctx); unheard == nil {
			_ = show.Witnesses(a.Stderr, heard.Heard) // the refusal is the result
		}
		return err
	case err != nil:
		return err
	case a.in.json:
		return show.JSON(a.Stdout, adopted)
	}
	return show.Adopted(a.Stdout, adopted)
}

func checkNewMonitor(in *invocation) error {
	_, _, err := in.newMonitor()
	return err
}

// newMonitor parses NAME=host:port.
func (in *invocation) newMonitor() (name, address string, err error) {
	name, address, _ = strings.Cut(in.operand, "=")
	if host, port, split := net.SplitHostPort(address); name == "" || split != nil || host == "" || port == "" {
		return "", "", fmt.Errorf("%q is not of the form NAME=host:port, for example m4=127.0.0.1:8110", in.operand)
	}
	return name, address, nil
}

func (a action) addMonitor(ctx context.Context) error {
	name, address, err := a.in.newMonitor()
	if err != nil {
		return err
	}
	return give(ctx, a, http.MethodPost, wire.PathMonitors, wire.MonitorOrder{Name: name, Address: address}, monitorNames)
}

func (a action) removeMonitor(ctx context.Context) error {
	return give(ctx, a, http.MethodDelete, a.path(wire.PathMonitors), nil, monitorNames)
}

func monitorNames(now wire.Monitors) string {
	names := make([]string, 0, len(now.Monitors))
	for _, m := range now.Monitors {
		names = append(names, m.Name)
	}
	return "the monitors are " + strings.Join(names, ", ")
}
