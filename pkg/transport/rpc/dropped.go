package rpc

import (
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// receivedError restores the code of the error for a dropped map. Version 0.2.0 sends it as not_found with a fixed
// text, so nothing else identifies it. Remove this once 0.2.0 is no longer supported.
func receivedError(err *problem.Error) *problem.Error {
	if dropped := protocol.MapDropped(); err.Code == problem.NotFound && err.Detail == dropped.Detail {
		return dropped
	}
	return err
}
