package datadir

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
)

// seal holds the format and the checksum that all JSON files of the directory have.
// Without a checksum, a flipped bit could change a uuid or an epoch unnoticed.
type seal struct {
	Format   uint32 `json:"format"`
	Checksum string `json:"checksum"` // CRC-32C of the file's compact JSON with this empty
}

func (s *seal) self() *seal { return s }

type sealed interface{ self() *seal }

var errDamaged = errors.New("it is damaged: its checksum is wrong")

// formatError means that a file has a version that this program cannot read.
type formatError uint32

func (e formatError) Error() string {
	return fmt.Sprintf("it is of format %d, and this program reads format %d: use the program that wrote it", uint32(e), format)
}

func encode(v sealed) ([]byte, error) {
	*v.self() = seal{Format: format}
	b, err := json.Marshal(v)
	if err != nil {
		return nil, fmt.Errorf("encode JSON: %w", err)
	}
	v.self().Checksum = checksum(b)
	b, err = json.MarshalIndent(v, "", "  ")
	return append(b, '\n'), err
}

// decode ignores fields that a later version has added. So it computes the checksum from the file's
// text: v lacks these fields.
func decode(b []byte, v sealed) error {
	var s seal
	var text bytes.Buffer
	if err := cmp.Or(json.Compact(&text, b), json.Unmarshal(b, &s)); err != nil {
		return fmt.Errorf("it cannot be read: %w", err)
	}
	summed := bytes.Replace(text.Bytes(), []byte(`"checksum":"`+s.Checksum+`"`), []byte(`"checksum":""`), 1)
	// If the checksum is right for this program's format, the number is damaged.
	asOwn := bytes.Replace(summed, fmt.Appendf(nil, `"format":%d`, s.Format), fmt.Appendf(nil, `"format":%d`, format), 1)
	switch own := checksum(asOwn) == s.Checksum; {
	case s.Format > format && !own:
		return formatError(s.Format)
	case s.Format != format || !own:
		return errDamaged
	}
	if err := json.Unmarshal(b, v); err != nil {
		return fmt.Errorf("it cannot be read: %w", err)
	}
	return nil
}

func checksum(b []byte) string {
	return fmt.Sprintf("%08x", crc32.Checksum(b, crc32.MakeTable(crc32.Castagnoli)))
}

// checkFormats refuses a directory with a small file of a newer format, before anything is written.
// Other errors are left to the reader of each file.
func (d *Dir) checkFormats() error {
	for _, name := range []string{identityName, acceptedName, monitorsName, usersName, stampName, virtualName} {
		err := d.readIfAny(name, new(seal))
		if errors.As(err, new(formatError)) {
			return err
		}
	}
	return nil
}
