package rpc

import (
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// receivedError restores the error code for a deleted map. Version 0.2.0 sends that error as not_found, identifiable
// only by its fixed text. Remove this once 0.2.0 is no longer supported.
func receivedError(err *problem.Error) *problem.Error {
	if dropped := protocol.MapDroppedError(); err.Code == problem.NotFound && err.Detail == dropped.Detail {
		return dropped
	}
	return err
}
