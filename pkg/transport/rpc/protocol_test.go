package rpc

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/transport/frame"
)

// calls returns the beginnings of n calls whose messages have size bytes.
func calls(n, size int) (frames []byte) {
	for i := range n {
		frames = append(frames, callFrame(uint64(i+1), methodTxn, pattern(size), 0)...)
	}
	return frames
}

func TestClientsThatBreakTheProtocol(t *testing.T) {
	more := func(text string) []byte { return appendPart(nil, frameMore, 1, []byte(text)) }
	garbled := calls(1, 3)
	garbled[headAt+1] = 0xff
	for name, tc := range map[string]struct {
		frames []byte
		why    string
	}{
		"in flight":  {calls(MaxInFlight+1, 1), "too many requests in flight"},
		"number":     {append(calls(1, 3), calls(1, 3)...), "a number that is in flight already"},
		"type":       {frame.Append(nil, 99, 0, make([]byte, 8)), "frame of type 99 from a client"},
		"answer":     {appendPart(nil, framePart, 1, nil), "from a client"},
		"no number":  {frame.Append(nil, frameCancel, 0, []byte("seven b")), "garbled"},
		"no head":    {frame.Append(nil, frameCall, 0, make([]byte, 11)), "garbled"},
		"head":       {garbled, "garbled"},
		"long frame": {frame.AppendHeader(nil, frameCall, 0, maxPayload+1), "longer than its protocol allows"},
		"much text":  {append(calls(1, 3), more("abcd")...), "longer than announced"},
		"empty part": {append(calls(1, 3), more("")...), "longer than announced"},
	} {
		t.Run(name, func(t *testing.T) {
			play(t, func(t *testing.T, s *scene) {
				p := s.peer()
				p.write(tc.frames)
				got, payload := p.read()
				require.Equal(t, frameBye, got)
				require.Contains(t, string(payload), tc.why)
				_, err := io.Copy(io.Discard, p.in)
				require.NoError(t, err, "and the connection is closed")
				require.NoError(t, p.conn.Close())
			})
		})
	}
}

// A part after the last one must not start the call again, nor give its memory back again.
func TestClientThatRepeatsTheLastPart(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		started, end := 0, make(chan struct{})
		s.service.txn = func(context.Context, *kv.Txn) (*kv.TxnResult, error) {
			started++
			<-end
			return &kv.TxnResult{}, nil
		}
		text := txnText(writing("k", pattern(1000)))
		last := appendPart(nil, frameMore, 1, []byte(text[10:]))
		p := s.peer()
		p.write(callFrame(1, methodTxn, text, 10))
		p.write(last)
		synctest.Wait()
		p.write(last)
		synctest.Wait()
		close(end)
		got, _ := p.read()
		require.Equal(t, frameLast, got)
		synctest.Wait()
		require.Equal(t, 1, started)
		require.Zero(t, s.memory.Used())
		require.NoError(t, p.conn.Close())
	})
}

// What is only announced takes no memory, and is bounded for each connection.
func TestClientThatAnnouncesTooMuch(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		p := s.peer()
		p.write(calls(MaxHeld/MaxMessage, MaxMessage))
		synctest.Wait()
		require.Zero(t, s.memory.Used())
		p.write(callFrame(99, methodTxn, pattern(MaxMessage), 0))
		got, payload := p.read()
		require.Equal(t, frameBye, got)
		require.Contains(t, string(payload), "too large together")
		require.NoError(t, s.put(t.Context(), "k", "v"), "others go on")
		require.NoError(t, p.conn.Close())
	})
}

// A client that answers, but never sends the rest of its calls, loses their memory.
func TestClientThatNeverSendsTheRest(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		p := s.peer()
		const sent = maxPart / 2
		for i := range uint64(3) {
			p.write(callFrame(i, methodTxn, pattern(kv.MaxValue), 0))
			p.write(appendPart(nil, frameMore, i, []byte(pattern(sent))))
		}
		synctest.Wait()
		require.EqualValues(t, 3*sent, s.memory.Used())
		start := time.Now()
		for refused := 0; refused < 3; {
			switch got, payload := p.read(); got {
			case framePing:
				p.write(frame.Append(nil, framePong, 0, nil))
			case frameRefuse:
				require.Contains(t, string(payload), "did not come in time")
				refused++
			}
		}
		require.Less(t, time.Since(start), 30*time.Second)
		require.Zero(t, s.memory.Used())
		p.write(appendPart(nil, frameMore, 1, []byte("late"))) // is ignored
		text := txnText(writing("k", "v"))
		p.write(callFrame(9, methodTxn, text, len(text)))
		got, _ := p.read()
		require.Equal(t, frameLast, got, "the connection goes on")
		require.NoError(t, p.conn.Close())
	})
}

func TestCallThatCannotBeRead(t *testing.T) {
	play(t, func(t *testing.T, s *scene) {
		p := s.peer()
		for i, m := range []Method{methodRange, methodTxn, methodWatch, 99} {
			p.write(callFrame(uint64(i), m, "\xff", 1))
			got, payload := p.read()
			require.Equal(t, frameLast, got)
			require.Contains(t, string(payload), "do all processes run the same release?")
		}
		require.NoError(t, p.conn.Close())
	})
}

func TestServersThatBreakTheProtocol(t *testing.T) {
	for name, tc := range map[string]struct {
		frames []byte
		why    string
	}{
		"part unasked": {appendPart(nil, frameLast, 7, []byte("x")), "that was not requested"},
		"not fetched":  {append(longFrame(1, 2), okFrame(frameLast, 1, "1")...), "that was not requested"},
		"end unasked":  {reasonFrame(frameAbort, 7, ""), "not in flight"},
		"type":         {appendPart(nil, 99, 1, nil), "frame of type 99 from a server"},
		"call":         {calls(1, 1), "from a server"},
		"size twice":   {append(longFrame(1, 9), longFrame(1, 9)...), "that was not requested"},
		"no size":      {longFrame(1, 0), "a size that is not allowed"},
		"large size":   {longFrame(1, MaxAnswer+1), "a size that is not allowed"},
		"size length":  {appendPart(nil, frameLong, 1, []byte("abc")), "garbled"},
		"no long one":  {okFrame(framePart, 1, "x"), "not the size that was announced"},
		"too short":    {okFrame(frameLast, 1, "1234567"), "not the size that was announced"},
		"too long":     {okFrame(framePart, 1, "123456789"), "not the size that was announced"},
		"long frame":   {frame.AppendHeader(nil, framePart, 0, maxPayload+1), "longer than its protocol allows"},
	} {
		t.Run(name, func(t *testing.T) {
			told := make(chan string, 1)
			playServer(t, func(conn net.Conn, in *bufio.Reader) {
				numberOf(in)
				if strings.HasPrefix(name, "too ") { // the long answer is fetched
					_, _ = conn.Write(longFrame(1, 9))
					numberOf(in)
				}
				_, _ = conn.Write(tc.frames)
				for h, payload, err := frame.Read(in, nil); err == nil; h, payload, err = frame.Read(in, nil) {
					if h.Type == frameBye {
						told <- string(payload)
					}
				}
			}, func(t *testing.T, s *scene) {
				if name == "not fetched" { // the client has no memory for the answer until the part has arrived
					all := s.own.Memory()
					all.ForceAcquire(t.Context(), sceneBudget)
					time.AfterFunc(time.Millisecond, all.Release)
				}
				_, err := s.Txn(t.Context(), &kv.Txn{})
				require.ErrorIs(t, err, ErrLost)
				require.ErrorContains(t, err, tc.why)
				time.Sleep(time.Second) // the server reads the reason before the client closes the connection
			})
			require.Contains(t, <-told, tc.why)
		})
	}
}

// An answer that is whole and still cannot be read is lost: the call was carried out.
func TestAnswersThatCannotBeRead(t *testing.T) {
	for name, answer := range map[string]string{
		"empty":      "",
		"first byte": "\x07",
		"text":       "\x00\xff",
		"error":      "\x01\xff",
		"more":       "\x00" + strings.Repeat("\x00", 99),
	} {
		t.Run(name, func(t *testing.T) {
			playServer(t, func(conn net.Conn, in *bufio.Reader) {
				_, _ = conn.Write(appendPart(nil, frameLast, numberOf(in), []byte(answer)))
				_, _ = io.Copy(io.Discard, in)
			}, func(t *testing.T, s *scene) {
				_, txn := s.Txn(t.Context(), &kv.Txn{})
				require.ErrorIs(t, txn, ErrLost)
				require.ErrorContains(t, txn, fmt.Sprintf("from %s: the answer cannot be read", address))
			})
		})
	}
}
