package rpc

import (
	"strings"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// The error for a dropped map has the code no_such_map, but is sent with not_found, as in version 0.1.0. A caller of
// that version needs this code to report a write as outcome_unknown if an earlier attempt may have been applied.

// sentError returns the form in which an error is sent.
func sentError(err *problem.Error) *problem.Error {
	if err.Code == problem.NoSuchMap {
		return problem.Errorf(problem.NotFound, "%s", protocol.MapDropped())
	}
	return err
}

// receivedError undoes [sentError].
func receivedError(err *problem.Error) *problem.Error {
	switch {
	case err.Code != problem.NotFound:
	case err.Detail == protocol.MapDropped().Detail:
		return protocol.MapDropped()
	case strings.HasPrefix(err.Detail, "there is no map "): // A monitor of 0.1.0 also says so while it is behind.
		return problem.RetryLater(problem.NoPrimary, "%s", err)
	}
	return err
}
