package orders

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/protocol/registry"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

// configure applies a JSON merge patch to the settings. With ?force=true it also accepts settings
// that stop all writes.
func configure(ctx context.Context, o *order) (any, error) {
	patch, err := web.ReadBody(o.w, o.r, wire.MaxOrder, nil)
	if err != nil {
		return nil, err
	}
	o.detail = protocol.Line(string(patch), protocol.MaxDetail)
	old := o.Registry.State().Settings
	next, err := patched(old, patch)
	if err != nil {
		return nil, err
	}
	reg, err := o.apply(ctx, registry.Command{SetConfig: &registry.SetConfig{Settings: next, Over: &old, Force: o.flag("force")}})
	out := wire.Configured{Settings: next}
	if want, have := next.WantCopies, len(reg.Nodes)-len(reg.Maps[protocol.DefaultMap].Followers); want > have {
		out.Warning = fmt.Sprintf("want_copies is %d, and the number of nodes is %d: start more", want, have)
	}
	return out, err
}

// patched returns the settings with the changes of an operator.
func patched(s protocol.Settings, patch []byte) (protocol.Settings, error) {
	dec := json.NewDecoder(bytes.NewReader(patch))
	dec.DisallowUnknownFields()
	err := dec.Decode(&s)
	wrong, mistyped := errors.AsType[*json.UnmarshalTypeError](err)
	switch {
	case err == nil && dec.More():
		err = errors.New("there is text after the JSON object")
	case errors.Is(err, io.EOF):
		err = errors.New("the request is empty")
	case mistyped:
		err = fmt.Errorf("%s cannot be a JSON %s", cmp.Or(wrong.Field, "what names them"), wrong.Value)
	}
	if err != nil {
		err = problem.Errorf(problem.BadRequest, "the settings are not valid: %v; client -settings shows all", err)
	}
	return s, err
}
