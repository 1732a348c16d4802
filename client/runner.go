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
	"understudy.example/pkg/understudy"
)

const pathNodes = "/v1/nodes"

// action is an invocation with its dependencies.
type action struct {
	Process
	in    *invocation
	login *secure.Login
	api   *admin.Client
}

// path returns the path of what the command names, below another one.
func (a action) path(root string) string { return root + "/" + url.PathEscape(a.in.operand) }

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

// library returns the options of the Go library for this invocation.
func (a action) library() understudy.Options {
	return understudy.Options{Monitors: a.in.monitors, Login: a.login}
}

// withMap calls fn with a client of the map. Its requests wait for a primary for the timeout at
// most.
func (a action) withMap(ctx context.Context, fn func(*understudy.Client) error) error {
	o := a.library()
	o.Hold = a.in.timeout
	c, err := understudy.Open(o)
	if err != nil {
		return err
	}
	defer c.Close()
	if a.in.mapName != "" {
		c, err = c.Map(ctx, a.in.mapName)
	}
	if err == nil {
		err = fn(c)
	}
	if errors.Is(err, understudy.ErrNoMonitor) {
		return fmt.Errorf("%w: is one running? start one with go run ./deploy/local, or name another with -monitor", err)
	}
	return err
}

// untilInterrupted returns nil after Ctrl-C, which is the normal end of these actions.
func untilInterrupted(ctx context.Context, err error) error {
	if ctx.Err() != nil {
		return nil
	}
	return err
}
