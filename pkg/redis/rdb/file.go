package rdb

import (
	"errors"
	"fmt"
	"io"
	"math"
	"strings"
)

// headerBytes is the length of the name of the server, and of the format's version.
const headerBytes = 9

var (
	// ErrNotRDB reports a file that does not begin like an RDB file.
	ErrNotRDB = errors.New("not an RDB file")
	// ErrAppendOnly reports the snapshot with which an append-only file begins. It lacks the writes that follow it.
	ErrAppendOnly = errors.New("part of an append-only file")
)

// Key is a key of a file, and the position of its value.
type Key struct {
	Database  int
	Name      string
	ExpiresAt int64 // in Unix milliseconds; 0 for a permanent key
	Offset    int64

	code byte
}

// IsStream reports whether the key's value is a stream.
func (k Key) IsStream() bool { return isStream(k.code) }

// File is an RDB file that has been checked. It is not safe for concurrent use.
type File struct {
	// Libraries counts the libraries of functions.
	Libraries int

	options  Options
	isValkey bool
	values   decoder // for [File.Read]
}

// Open reads and checks a whole file of size bytes, and passes each key to visit. An error from that ends the read.
func Open(input io.ReaderAt, size int64, o Options, visit func(Key) error) (_ *File, err error) {
	f := &File{options: o, values: decoder{input: input, size: size}}
	d := f.values
	var k Key
	defer func() {
		if err != nil && k.Offset > 0 {
			err = fmt.Errorf("%w (at byte %d, in the key %.64q)", err, d.offset, k.Name)
		}
	}()
	defer catch(&err)

	header := string(d.take(min(headerBytes, d.remaining())))
	f.isValkey = strings.HasPrefix(header, "VALKEY")
	if !f.isValkey && !strings.HasPrefix(header, "REDIS") {
		return nil, ErrNotRDB
	}

	everything := Visitor{Element: func(Element) error { return nil }, Group: func(Group) error { return nil }}
	for f.next(&d, &k, &f.Libraries) {
		f.readValue(&d, k, everything)
		fail(visit(k))
	}

	end := d.offset
	if sum := d.unsigned(checksumBytes); sum != 0 { // The setting rdbchecksum can turn it off.
		verifyChecksum(input, end, sum)
	}
	expect(d.remaining() == 0 || d.remaining() == MarkBytes, "bytes follow the end of the file")
	return f, nil
}

// next replaces k with the following key, and reports whether there is one. It adds any libraries on the way to their count.
func (f *File) next(d *decoder, k *Key, libraries *int) bool {
	*k = Key{Database: k.Database}
	for {
		switch code := d.byte(); code {
		case codeEnd:
			return false
		case codeDatabase:
			number := d.length()
			expect(number <= math.MaxInt32, "invalid database")
			k.Database = int(number)
		case codeExpiry:
			k.ExpiresAt = max(1, d.signed(8))
		case codeExpirySeconds:
			k.ExpiresAt = max(1, 1000*d.signed(4))
		case codeProperty:
			if name, value := f.name(d), f.name(d); (name == "aof-base" || name == "aof-preamble") && value == "1" {
				fail(ErrAppendOnly)
			}
		case codeFunctions:
			d.skipText()
			*libraries++
		case codeModuleData:
			d.skipModuleData()
		case codeFrequency:
			d.skip(1)
		case codeIdleTime:
			d.length()
		case codeDatabaseSizes:
			d.skipLengths(2)
		case codeSlotSizes:
			d.skipLengths(3)
		default:
			if code > math.MaxInt8 { // It is a record, so no name follows.
				fail(unknownType(code))
			}
			k.Name, k.code = f.name(d), code
			k.Offset = d.offset
			return true
		}
	}
}

func (f *File) name(d *decoder) string {
	name, fits := d.textWithin(f.options.MaxBytes, nil)
	if !fits {
		fail(fmt.Errorf("a name exceeds %d bytes", f.options.MaxBytes))
	}
	return string(name)
}

func (f *File) readValue(d *decoder, k Key, v Visitor) Summary {
	r := valueReader{decoder: d, options: f.options, isValkey: f.isValkey, visitor: v}
	r.read(k.code)
	return r.summary
}

// Scan passes visit the keys from first to last. An error from that ends the scan. visit may call [File.Read].
func (f *File) Scan(first, last Key, visit func(Key) error) (err error) {
	defer catch(&err)

	d := decoder{input: f.values.input, size: f.values.size, offset: first.Offset}
	for k := first; ; {
		if err := visit(k); err != nil || k.Offset >= last.Offset {
			return err
		}
		f.readValue(&d, k, Visitor{})
		expect(f.next(&d, &k, new(0)), "the file has changed")
	}
}

// Read visits a key's value. It is fastest in the order of the file.
func (f *File) Read(k Key, v Visitor) (_ Summary, err error) {
	defer catch(&err)
	f.values.seek(k.Offset)
	return f.readValue(&f.values, k, v), nil
}
