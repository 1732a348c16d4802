package migrate

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"
	"time"

	redisserver "understudy.example/client/redis/server"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/redis/rdb"
)

// Export saves one instant of all of a server's databases in an empty file, and reads that back.
func Export(ctx context.Context, from Endpoint, to File, o Options) (CopyResult, error) {
	result := CopyResult{Skipped: Findings{}, Warnings: Findings{}}
	if from.hasDatabase {
		return result, errors.New("an RDB file gets all databases: remove the /N from the source's URL")
	}

	if err := download(ctx, from, to, o); err != nil {
		return result, err
	}
	f, err := checkFile(ctx, to.File, o.Progress)
	if err != nil {
		return result, fmt.Errorf("the file from %s: %w", from, err)
	}
	for _, s := range f.sections {
		result.Keys += s.keys
	}
	result.Expired = f.expired
	return result, nil
}

// download requests a file as redis-cli --rdb does.
func download(ctx context.Context, from Endpoint, to File, o Options) error {
	s, err := open(ctx, from, o.Timeout)
	if err != nil {
		return fmt.Errorf("source: %w", err)
	}
	defer s.close()
	if err := s.checkStandalone(); err != nil {
		return err
	}
	if _, err := s.do(ctx, "REPLCONF", "capa", "eof", "rdb-only", 1); err != nil {
		return fmt.Errorf("the source does not send RDB files: %w", err)
	}

	stop := context.AfterFunc(ctx, s.close)
	defer stop()
	t := transfer{server: s, progress: o.Progress}
	if err := t.begin(ctx); err != nil {
		return err
	}
	if err := t.receive(ctx, to); err != nil {
		return err
	}
	return to.Truncate(t.received - int64(len(t.mark)))
}

// transfer is the reply to SYNC. It has either a size, or a mark at its end.
type transfer struct {
	*server
	progress func(string)

	size     int64
	mark     []byte
	received int64
	tail     []byte // the last bytes received
}

// maxTailBytes is enough for a mark, or for the cause of a proxy's failure.
const maxTailBytes = 1 << 10

func (t *transfer) begin(ctx context.Context) error {
	if err := errors.Join(t.conn.Send("SYNC"), t.conn.Flush()); err != nil {
		return t.connectionError(ctx, err)
	}

	var header string
	for header == "" { // Redis sends empty lines while it prepares the file.
		_ = t.socket.SetReadDeadline(time.Now().Add(t.timeout)) // A broken connection fails the read too.
		line, err := t.socket.in.ReadSlice('\n')
		if err != nil {
			return t.connectionError(ctx, err)
		}
		header = strings.TrimSpace(string(line))
	}

	if mark, ok := strings.CutPrefix(header, "$EOF:"); ok && len(mark) == rdb.MarkBytes {
		t.mark = []byte(mark)
		return nil
	}
	size, err := strconv.ParseUint(strings.TrimPrefix(header, "$"), 10, 63)
	if err != nil {
		return fmt.Errorf("SYNC on %s: %s", t, strings.TrimPrefix(header, "-"))
	}
	t.size = int64(size)
	return nil
}

func (t *transfer) isComplete() bool {
	if t.mark == nil {
		return t.received >= t.size
	}
	return bytes.HasSuffix(t.tail, t.mark)
}

func (t *transfer) receive(ctx context.Context, out io.Writer) error {
	buffer := make([]byte, 256<<10)
	for !t.isComplete() {
		_ = t.socket.SetReadDeadline(time.Now().Add(t.timeout)) // A broken connection fails the read too.
		n, err := t.socket.in.Read(buffer)
		if err != nil {
			if _, cause, ok := bytes.Cut(t.tail, []byte(redisserver.ExportFailure)); ok {
				return fmt.Errorf("%s could not finish the file: %s", t, cause)
			}
			return t.connectionError(ctx, err)
		}
		if _, err := out.Write(buffer[:n]); err != nil {
			return err
		}

		t.received += int64(n)
		t.tail = append(t.tail, buffer[max(0, n-maxTailBytes):n]...)
		t.tail = t.tail[max(0, len(t.tail)-maxTailBytes):]
		t.progress("receiving the file: " + protocol.FormatSize(t.received))
	}
	return nil
}
