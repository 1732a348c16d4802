package kv

import (
	"encoding/base64"
	"strconv"
	"strings"

	"github.com/cespare/xxhash/v2"

	"understudy.example/pkg/problem"
)

// SessionID is the random identifier of a session, a sequence of numbered transactions from one process. The zero value
// means no session.
type SessionID [16]byte

// ID identifies a transaction so that it is applied at most once. The zero value means no ID. There are two kinds:
//
//   - A serial number within a session, assigned by the first process that handles the transaction. Each transaction
//     also carries the lowest outstanding serial, so the map caches only responses that may still be needed for a
//     retry.
//   - An idempotency key chosen by the client. The map caches the response for ten minutes.
type ID struct {
	Session SessionID // zero for an idempotency key
	// StartSeq is a journal position that was committed before the session started. It lets a map distinguish a new
	// session from one that has been evicted.
	StartSeq Seq
	Serial   uint64 // starts at 1
	// Lowest is the session's lowest outstanding serial when this attempt was sent. It is at most Serial; 0 means
	// unknown.
	Lowest uint64
	Key    string // client-chosen idempotency key; printable ASCII
	// Client is a hash of the client that chose Key, or 0 if unknown. Maps use it to enforce per-client limits. IDs
	// that differ only in Client identify the same transaction.
	Client uint32
}

// WithClient returns id with Client set to the hash of client. It returns id unchanged if client or id.Key is empty.
func (id ID) WithClient(client string) ID {
	if id.Key != "" && client != "" {
		id.Client = max(1, uint32(xxhash.Sum64String(client)))
	}
	return id
}

// MaxIDKey is the maximum length of an idempotency key in bytes.
const MaxIDKey = 64

// IsZero reports whether id is unset.
func (id ID) IsZero() bool { return id == ID{} }

// HasSession reports whether id is a serial number within a session.
func (id ID) HasSession() bool { return id.Session != SessionID{} }

// sessionKeyPrefix marks the text form of a session-based ID. Client-chosen keys must not start with it.
const sessionKeyPrefix = "us1."

// sessionEncoding is strict so that each ID has exactly one text form.
var sessionEncoding = base64.RawURLEncoding.Strict()

// AsKey returns the idempotency key with which a client can retry the transaction: either the client's own key or
// us1.SESSION.STARTSEQ.SERIAL. It returns "" for the zero ID.
func (id ID) AsKey() string {
	if !id.HasSession() {
		return id.Key
	}
	b := sessionEncoding.AppendEncode(append(make([]byte, 0, 96), sessionKeyPrefix...), id.Session[:])
	b = strconv.AppendUint(append(b, '.'), uint64(id.StartSeq), 10)
	return string(strconv.AppendUint(append(b, '.'), id.Serial, 10))
}

// ParseKey parses an idempotency key that was chosen by a client or returned by [ID.AsKey]. Any error is a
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

// CheckIDKey returns a [problem.Error] if key is not a valid client-chosen idempotency key.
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

// parseSession parses SESSION.STARTSEQ.SERIAL.
func parseSession(text string) (id ID, ok bool) {
	parts := strings.Split(text, ".")
	if len(parts) != 3 || len(parts[0]) != sessionEncoding.EncodedLen(len(id.Session)) {
		return ID{}, false
	}
	if _, err := sessionEncoding.Decode(id.Session[:], []byte(parts[0])); err != nil || !id.HasSession() {
		return ID{}, false
	}
	startSeq, ok1 := parseUint(parts[1])
	serial, ok2 := parseUint(parts[2])
	id.StartSeq, id.Serial = Seq(startSeq), serial
	if !ok1 || !ok2 || serial == 0 {
		return ID{}, false
	}
	return id, true
}

// parseUint parses an unsigned decimal number without leading zeros.
func parseUint(text string) (uint64, bool) {
	if len(text) > 1 && text[0] == '0' {
		return 0, false
	}
	n, err := strconv.ParseUint(text, 10, 64)
	return n, err == nil
}
