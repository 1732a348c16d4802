package rpc

import (
	"bufio"
	"bytes"
	"errors"
	"io"
	"net"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/frame"
)

// Whatever a client says, the server ends the connection, and keeps no memory for it.
func FuzzServer(f *testing.F) {
	text := txnText(writing("k", "value"))
	whole := callFrame(1, methodTxn, text, len(text))
	f.Add(append(bytes.Clone(whole), appendPart(nil, frameCancel, 1, nil)...))
	f.Add(append(bytes.Clone(whole), appendPart(nil, frameFetch, 1, nil)...))
	f.Add(append(callFrame(1, methodTxn, text, 2), appendPart(nil, frameMore, 1, []byte(text[2:]))...))
	f.Add(append(callFrame(1, methodTxn, text, 2), appendPart(nil, frameCancel, 1, nil)...))
	f.Add(appendPart(frame.Append(nil, framePing, 0, nil), frameVoid, 1, nil))
	f.Fuzz(func(t *testing.T, b []byte) {
		play(t, func(t *testing.T, s *scene) {
			s.follow()
			p := s.peer()
			_, _ = p.conn.Write(b) // the server may have cut the connection
			_ = p.conn.(interface{ CloseWrite() error }).CloseWrite()
			_, _ = io.Copy(io.Discard, p.in)
			_ = p.conn.Close()
		})
	})
}

// Whatever a server says, a call has an outcome, and it is one of three.
func FuzzClient(f *testing.F) {
	f.Add(okFrame(frameLast, 1, string(kv.AppendText(nil, string(kv.AppendResult(nil, &kv.TxnResult{Copies: 2}))))))
	f.Add(append(append(longFrame(1, 7), okFrame(framePart, 1, "\x03\x00")...), appendPart(nil, frameLast, 1, []byte("\x05\x01\x01"))...))
	f.Add(append(longFrame(1, 9), reasonFrame(frameAbort, 1, "no")...))
	f.Add(reasonFrame(frameRefuse, 1, "no"))
	f.Add(frame.Append(frame.Append(nil, frameLeave, 0, nil), frameBye, 0, []byte("enough")))
	f.Fuzz(func(t *testing.T, b []byte) {
		playServer(t, func(conn net.Conn, in *bufio.Reader) {
			numberOf(in)
			_, _ = conn.Write(b)
		}, func(t *testing.T, s *scene) {
			_, err := s.Txn(t.Context(), &kv.Txn{})
			requireOutcome(t, err)
			res, err := s.all()
			for entries := []*kv.Entry{nil}; err == nil && len(entries) > 0; {
				entries, err = res.Next(t.Context())
			}
			requireOutcome(t, err)
			if res != nil {
				res.Close()
			}
			w, err := s.Watch(t.Context(), &kv.WatchRequest{})
			for err == nil {
				_, err = w.Next(t.Context(), time.Minute)
			}
			requireOutcome(t, err)
			if w != nil {
				w.Close()
			}
		})
	})
}

func requireOutcome(t *testing.T, err error) {
	t.Helper()
	if _, refused := errors.AsType[*problem.Error](err); err != nil && !refused {
		require.NotEqual(t, errors.Is(err, ErrLost), errors.Is(err, ErrNotSent), "%v", err)
	}
}
