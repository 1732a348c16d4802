package archive

import (
	"bufio"
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	"strings"
	"sync"

	"filippo.io/age"
	"github.com/klauspost/compress/gzip"

	"understudy.example/client/operations/backup"
	"understudy.example/pkg/kv"
)

// A stored backup is plain, compressed with gzip, or compressed and then encrypted with age. Both layers run one step
// apart from their caller, on another goroutine, because they take about as long as the rest of a backup or restore.

const (
	gzipMagic = "\x1f\x8b"
	ageMagic  = "age-encryption.org/"

	// decodeChunkBytes is how much is decoded ahead of the reader.
	decodeChunkBytes = 256 << 10
)

// Encode passes write a writer for the file with the given name, and stores the result in dst. With keys, it compresses
// and encrypts. Without, it compresses if the name ends in .gz.
//
// It returns the error of write. Unless that is nil or [backup.ErrIncomplete], the output is left truncated.
func (k Keys) Encode(dst io.Writer, name string, write func(io.Writer) error) error {
	if !k.isSet() && !strings.HasSuffix(name, compressedSuffix) {
		return write(dst)
	}

	e, err := newEncoder(dst, k.recipient)
	if err != nil {
		return fmt.Errorf("encrypt the backup: %w", err)
	}
	defer e.encoding.Wait()

	err = write(e)
	if err != nil && !errors.Is(err, backup.ErrIncomplete) {
		return err
	}
	if err := e.finish(); err != nil {
		return err
	}
	return err
}

// encoder writes to dst at most once for each write that it receives. An [upload] delays every write, so the many small
// ones of a compressor would stall the backup.
type encoder struct {
	dst io.Writer
	err error // the first failure of dst, after which the output has a hole

	// encoding is the goroutine that passes input through the layers into output. It owns those fields while it runs.
	encoding sync.WaitGroup
	input    []byte
	layers   []io.WriteCloser // in the order of the data; they cannot fail, because output cannot
	output   bytes.Buffer
}

// newEncoder returns an encoder that encrypts unless recipient is nil.
func newEncoder(dst io.Writer, recipient age.Recipient) (*encoder, error) {
	e := &encoder{dst: dst}
	if recipient == nil {
		e.layers = []io.WriteCloser{newCompressor(&e.output)}
		return e, nil
	}

	encrypted, err := age.Encrypt(&e.output, recipient)
	if err != nil {
		return nil, err
	}
	e.layers = []io.WriteCloser{newCompressor(encrypted), encrypted}
	return e, nil
}

func newCompressor(w io.Writer) io.WriteCloser {
	compressor, _ := gzip.NewWriterLevel(w, gzip.BestSpeed) // Only an invalid level fails.
	return compressor
}

func (e *encoder) Write(b []byte) (int, error) {
	if err := e.flush(); err != nil {
		return 0, err
	}

	e.input = append(e.input[:0], b...)
	e.encoding.Go(func() { _, _ = e.layers[0].Write(e.input) })
	return len(b), nil
}

// flush writes what the previous input has produced.
func (e *encoder) flush() error {
	e.encoding.Wait()
	if e.err == nil {
		_, e.err = e.output.WriteTo(e.dst)
	}
	return e.err
}

func (e *encoder) finish() error {
	e.encoding.Wait()
	for _, layer := range e.layers {
		if err := layer.Close(); err != nil {
			return err
		}
	}
	return e.flush()
}

// errUndecryptable matches every failure to decrypt a backup. A wrong key and a corrupt header look alike.
var errUndecryptable = errors.New("the backup cannot be decrypted")

var (
	errNoKey = fmt.Errorf("%w, because no private key is set: name its file with --key-file or UNDERSTUDY_BACKUP_KEY_FILE",
		errUndecryptable)
	errWrongKey = fmt.Errorf("%w, because the key is wrong or the file's header is corrupt: "+
		"add the key that encrypted it to the key file", errUndecryptable)
	errNotEncrypted = fmt.Errorf("%w, because it is not an encrypted file despite its name: "+
		"it is corrupt, or someone else has added it", errUndecryptable)
	errTampered = fmt.Errorf("%w, because it is corrupt or truncated: use another copy or an earlier backup", errUndecryptable)

	errTruncated = errors.New("the backup is truncated: use a complete copy or an earlier backup")
	errCorrupt   = errors.New("the backup is corrupt or was modified: use another copy or an earlier backup")
)

// Decode returns the plain text of a backup in any encoding, which it recognizes by the contents. It reads a little ahead,
// so one read of src may still be in progress when the caller stops early.
func (k Keys) Decode(src io.Reader) (io.Reader, error) { return k.decode(src, false) }

// decode implements [Keys.Decode]. If mustBeEncrypted is set, it rejects any other encoding. Closing the result waits until
// src is no longer being read.
func (k Keys) decode(src io.Reader, mustBeEncrypted bool) (io.ReadCloser, error) {
	plain := newLayer(src, func(err error) error { return err })
	switch {
	case plain.beginsWith(ageMagic):
		var err error
		if plain, err = k.decrypt(plain); err != nil {
			return nil, err
		}
	case mustBeEncrypted:
		return nil, plain.failureOr(errNotEncrypted)
	}

	if !plain.beginsWith(gzipMagic) {
		return io.NopCloser(plain), plain.failure
	}
	return decompress(plain)
}

func (k Keys) decrypt(encrypted *layer) (*layer, error) {
	if len(k.identities) == 0 {
		return nil, encrypted.failureOr(errNoKey)
	}

	explain := func(err error) error {
		if _, isWrongKey := errors.AsType[*age.NoIdentityMatchError](err); isWrongKey {
			return errWrongKey
		}
		return encrypted.failureOr(errTampered)
	}
	decrypted, err := age.Decrypt(encrypted, k.identities...)
	if err != nil {
		return nil, explain(err)
	}
	return newLayer(decrypted, explain), nil
}

func decompress(compressed *layer) (io.ReadCloser, error) {
	explain := func(err error) error {
		if errors.Is(err, io.ErrUnexpectedEOF) {
			return compressed.failureOr(errTruncated)
		}
		return compressed.failureOr(errCorrupt)
	}
	decompressed, err := gzip.NewReader(compressed.Reader) // The library has a fast path for a bufio.Reader.
	if err != nil {
		return nil, explain(err)
	}
	return newReadAhead(newLayer(decompressed, explain)), nil
}

// layer is the buffered output of one step in decoding. It remembers its failure, because the next step would blame the
// contents for it.
type layer struct {
	*bufio.Reader
	failure error
}

// newLayer returns a layer that reads src, and passes its errors other than [io.EOF] through explain.
func newLayer(src io.Reader, explain func(error) error) *layer {
	l := new(layer)
	l.Reader = bufio.NewReaderSize(readerFunc(func(b []byte) (n int, err error) {
		if l.failure != nil {
			return 0, l.failure
		}
		if n, err = src.Read(b); err == nil || errors.Is(err, io.EOF) {
			return n, err
		}
		l.failure = explain(err)
		return n, l.failure
	}), kv.PageBytes)
	return l
}

type readerFunc func([]byte) (int, error)

func (f readerFunc) Read(b []byte) (int, error) { return f(b) }

// beginsWith also reports true if the input ends within magic, so that it is recognized as truncated.
func (l *layer) beginsWith(magic string) bool {
	head, _ := l.Peek(len(magic)) // The next read returns any error again.
	return len(head) > 0 && strings.HasPrefix(magic, string(head))
}

func (l *layer) failureOr(err error) error { return cmp.Or(l.failure, err) }

// readAhead reads the next chunk of src while its caller consumes the current one.
type readAhead struct {
	chunk *bytes.Buffer
	err   error // follows chunk
	src   io.Reader

	// filling is the goroutine that reads src. It owns the fields below while it runs.
	filling sync.WaitGroup
	next    *bytes.Buffer
	nextErr error
}

func newReadAhead(src io.Reader) *readAhead {
	r := &readAhead{src: src, chunk: new(bytes.Buffer), next: new(bytes.Buffer)}
	r.filling.Go(r.fill)
	return r
}

func (r *readAhead) fill() {
	r.next.Reset()
	_, r.nextErr = io.CopyN(r.next, r.src, decodeChunkBytes)
	if r.nextErr != nil && !errors.Is(r.nextErr, io.EOF) {
		r.next.Reset() // It may be garbage, whose errors would hide the cause.
	}
}

func (r *readAhead) Read(b []byte) (int, error) {
	if r.chunk.Len() == 0 && r.err == nil {
		r.filling.Wait()
		r.chunk, r.next, r.err = r.next, r.chunk, r.nextErr
		if r.err == nil {
			r.filling.Go(r.fill)
		}
	}

	if r.chunk.Len() == 0 {
		return 0, r.err
	}
	return r.chunk.Read(b)
}

// Close waits until src is no longer being read.
func (r *readAhead) Close() error {
	r.filling.Wait()
	return nil
}
