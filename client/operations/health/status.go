package health

import (
	"io"

	"understudy.example/client/internal/show"
	"understudy.example/pkg/transport/wire"
)

// WriteStatus writes the default output of understudy status. It lets cluster tests, which cannot import the client's
// internal packages, compare that output with the result of [Assess].
func WriteStatus(w io.Writer, c wire.Cluster) error { return show.Status(w, c, show.StatusOptions{}) }
