package main

import (
	"context"
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"time"

	"understudy.example/client/internal/show"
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
