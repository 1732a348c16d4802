package main

import (
	"context"
	"fmt"
	"net/http"

	"understudy.example/client/internal/admin"
	"understudy.example/client/internal/show"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/wire"
)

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
