package kv

import (
	"encoding/base64"
	"strconv"
	"strings"

	"github.com/cespare/xxhash/v2"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
)

// SessionID is the random id of a session: the numbered transactions of one process.
// The zero value means none.
type SessionID [16]byte

// ID identifies a transaction, so that it is applied at most once. The zero value means
// none. There are two kinds:
//
//   - A number within a session. The first process that handles a transaction assigns
//     it. Each transaction also names the lowest number that is still unanswered, so
//     the map keeps only the answers that may be requested again.
//   - A key that the client chose. The map keeps its answer for ten minutes.
type ID struct {
	Session SessionID // zero if Key is the id
	// StartSeq is a position that was committed before the session began. A map that does
	// not know the session can tell from it whether the session is new, or old and
	// dropped.
	StartSeq protocol.Seq
	Serial   uint64 // from 1
	// Lowest is the lowest unanswered serial of the session when this copy was sent, at
	// most Serial; 0 means unknown.
	Lowest uint64
	Key    string // chosen by the client; printable ASCII
	// Client is a hash of the client that chose Key, or 0 if that is not known. A map uses it to limit the keys of
	// one client. Two ids that differ only in Client name the same transaction.
	Client uint32
}

// ChosenBy returns the id with Client set for the named client. It returns the id unchanged if client is empty or the
// id has no Key.
func (id ID) ChosenBy(client string) ID {
	if id.Key != "" && client != "" {
		id.Client = max(1, uint32(xxhash.Sum64String(client)))
	}
	return id
}

// MaxIDKey is the longest key that a client may choose, in bytes.
const MaxIDKey = 64

// IsZero reports whether the transaction has no id.
func (id ID) IsZero() bool { return id == ID{} }

// OfSession reports whether the id is a number within a session.
func (id ID) OfSession() bool { return id.Session != SessionID{} }

// sessionKeyPrefix marks the text form of a session's id. Keys that clients choose must not
// begin with it.
const sessionKeyPrefix = "us1."

// sessionEncoding is strict, so that each id has only one text form.
var sessionEncoding = base64.RawURLEncoding.Strict()

// AsKey returns the text with which a client can request the transaction's answer
// again: its own key, or us1.SESSION.BIRTH.SERIAL. It is "" if there is no id.
func (id ID) AsKey() string {
	if !id.OfSession() {
		return id.Key
	}
	b := sessionEncoding.AppendEncode(append(make([]byte, 0, 96), sessionKeyPrefix...), id.Session[:])
	b = strconv.AppendUint(append(b, '.'), uint64(id.StartSeq), 10)
	return string(strconv.AppendUint(append(b, '.'), id.Serial, 10))
}

// ParseKey parses an idempotency key: one that a client chose, or one that [ID.AsKey] returned. The error is a
// [problem.Error].
func ParseKey(text string) (ID, error) {
	if rest, reserved := strings.CutPrefix(text, sessionKeyPrefix); reserved {
		if id, ok := parseSession(rest); ok {
			return id, nil
		}
		return ID{}, problem.Errorf(problem.BadRequest,
			"invalid idempotency key %s: the prefix %s is reserved for unmodified keys from a response",
			Quote(text), sessionKeyPrefix)
	}
	if err := CheckIDKey(text); err != nil {
		return ID{}, err
	}
	return ID{Key: text}, nil
}

// CheckIDKey returns a [problem.Error] unless a client may choose key as an idempotency key.
func CheckIDKey(key string) error {
	if key == "" || len(key) > MaxIDKey {
		return problem.Errorf(problem.BadRequest,
			"invalid idempotency key length %d: must be 1 to %d bytes", len(key), MaxIDKey)
	}
	for i := range len(key) {
		if c := key[i]; c < ' ' || c > '~' {
			return problem.Errorf(problem.BadRequest, "invalid idempotency key %s: must be printable ASCII", Quote(key))
		}
	}
	if strings.TrimSpace(key) != key || strings.HasPrefix(key, sessionKeyPrefix) {
		return problem.Errorf(problem.BadRequest,
			"invalid idempotency key %s: must not have leading or trailing spaces or start with %s",
			Quote(key), sessionKeyPrefix)
	}
	return nil
}

// parseSession parses SESSION.BIRTH.SERIAL.
func parseSession(text string) (id ID, ok bool) {
	parts := strings.Split(text, ".")
	if len(parts) != 3 || len(parts[0]) != sessionEncoding.EncodedLen(len(id.Session)) {
		return ID{}, false
	}
	if _, err := sessionEncoding.Decode(id.Session[:], []byte(parts[0])); err != nil || !id.OfSession() {
		return ID{}, false
	}
	startSeq, ok1 := parseNumber(parts[1])
	serial, ok2 := parseNumber(parts[2])
	id.StartSeq, id.Serial = protocol.Seq(startSeq), serial
	if !ok1 || !ok2 || serial == 0 {
		return ID{}, false
	}
	return id, true
}

// parseNumber parses digits without a sign and without leading zeros.
func parseNumber(text string) (uint64, bool) {
	if len(text) > 1 && text[0] == '0' {
		return 0, false
	}
	n, err := strconv.ParseUint(text, 10, 64)
	return n, err == nil
}
