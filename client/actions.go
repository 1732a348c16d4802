package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/url"

	"understudy.example/client/internal/admin"
	"understudy.example/client/internal/show"
	"understudy.example/pkg/transport/secure"
)

// action is an invocation with its dependencies.
type action struct {
	Process
	in    *invocation
	login *secure.Login
	api   *admin.Client
}

// actions lists all actions, by their flags. An operand is the value of the flag. Those without a
// function need no cluster.
var actions = []struct {
	name, operand string
	do            func(action, context.Context) error
}{
	{"update", "", action.update},
	{"get-state", "primary|standby|NAME", action.getState},
	{"get", "KEY", action.get},
	{"put", "KEY=VALUE", action.put},
	{"delete", "KEY", action.delete},
	{"list", "", action.list},
	{"maps", "", action.maps},
	{"create-map", "NAME", action.createMap},
	{"drop-map", "NAME", action.dropMap},
	{"backup", "FILE", action.backup},
	{"restore", "FILE", action.restore},
	{"status", "", printed((*admin.Client).Cluster, show.Status)},
	{"watch", "", action.watch},
	{"history", "", printed((*admin.Client).History, show.History)},
	{"events", "", action.events},
	{"explain", "", printed((*admin.Client).Explain, show.Explain)},
	{"settings", "", printed((*admin.Client).Settings, show.Settings)},
	{"set", "NAME=VALUE[,...]", action.set},
	{"switchover", "", action.changePrimary},
	{"failover", "", action.changePrimary},
	{"on-role", "NODE", action.onRole},
	{"lock", "NAME", action.lock},
	{"maintenance", "NAME=on|off", action.maintenance},
	{"moved", "NAME", action.moved},
	{"remove", "NAME", action.remove},
	{"adopt", "NAME", action.adopt},
	{"adopt-all", "", action.adopt},
	{"add-monitor", "NAME=ADDRESS", action.addMonitor},
	{"remove-monitor", "NAME", action.removeMonitor},
	{"pause", "", action.pause},
	{"resume", "", action.pause},
	{"add-user", "NAME", action.changeUser},
	{"users", "", printed((*admin.Client).Users, show.Users)},
	{"remove-user", "NAME", action.changeUser},
	{"new-password", "NAME", action.changeUser},
	{"drop-old-password", "NAME", action.changeUser},
	{"new-secret", "", nil},
	{"ca", "", nil},
	{"freeze", "NAME", action.freeze},
	{"kill-primary", "", action.killPrimary},
	{"kill", "NAME", action.kill},
}

func (a action) run(ctx context.Context) error {
	for _, row := range actions {
		if row.name == a.in.action {
			return row.do(a, ctx)
		}
	}
	panic("unknown action: " + a.in.action)
}

// printed returns an action that prints what read returns, as text or as JSON.
func printed[T any](read func(*admin.Client, context.Context) (T, error), text func(io.Writer, T) error) func(action, context.Context) error {
	return func(a action, ctx context.Context) error {
		v, err := read(a.api, ctx)
		switch {
		case err != nil:
			return err
		case a.in.json:
			return show.JSON(a.Stdout, v)
		}
		return text(a.Stdout, v)
	}
}

// path returns the path of what the command names, below another one.
func (a action) path(root string) string { return root + "/" + url.PathEscape(a.in.operand) }

// give gives an order, and prints its answer: as the sentence that text returns, or as JSON.
func give[T any](ctx context.Context, a action, method, path string, message any, text func(T) string) error {
	answer, err := admin.Order[T](ctx, a.api, method, path, message)
	switch {
	case err != nil:
		return err
	case a.in.json:
		return show.JSON(a.Stdout, answer)
	}
	_, err = fmt.Fprintln(a.Stdout, text(answer))
	return err
}

const pathNodes = "/v1/nodes"

var errNoMap = errors.New("there is no map yet: no node has joined")
