package etcdapi

import (
	"bytes"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// The size of a request says little about its decoded form: an empty operation has two bytes, and becomes hundreds. So
// the parts of a request are counted first, which allocates nothing. A part is the request itself, a message nested in
// it, or an element of a list. A request with more parts than the largest transaction is not decoded.
//
// No compression is registered with package grpc, and WebSockets have none. So a request is as large as it arrives.
const (
	// maxParts are those of the largest transaction, in which each operation is two messages.
	maxParts = 1 + 2*maxTotalOps + maxTotalConds
	// maxLevels is how deep package kv lets transactions be nested.
	maxLevels = 8
	// maxNesting bounds the nesting of messages. It allows one more level, so that JSON gets the error of package kv.
	maxNesting = 2*(maxLevels+1) + 1
)

var errMalformed = status.Error(codes.Internal, "grpc: failed to unmarshal the received message: it is malformed")

// countParts returns the parts of an encoded message of the type d. It stops with an error at [maxParts], and if
// messages are nested more than depth deep.
func countParts(text []byte, d protoreflect.MessageDescriptor, depth int) (parts int64, err error) {
	if depth == 0 {
		return 0, invalidArgument("transactions are nested more than %d deep", maxLevels)
	}
	for parts = 1; len(text) > 0; {
		number, kind, n := protowire.ConsumeTag(text)
		if n < 0 || kind == protowire.StartGroupType { // etcd has no groups, and skipping one is recursive.
			return 0, errMalformed
		}
		length := protowire.ConsumeFieldValue(number, kind, text[n:])
		if length < 0 {
			return 0, errMalformed
		}
		value := text[n : n+length]
		text = text[n+length:]
		switch field := d.Fields().ByNumber(number); {
		case field == nil: // Decoding skips it.
		case field.Message() != nil && kind == protowire.BytesType:
			value, _ = protowire.ConsumeBytes(value)
			nested, err := countParts(value, field.Message(), depth-1)
			if err != nil {
				return 0, err
			}
			parts += nested
		case field.IsList():
			parts += int64(len(value)) // A packed list can have an element in each byte.
		}
		if parts > maxParts {
			return 0, rpctypes.ErrGRPCTooManyOps
		}
	}
	return parts, nil
}

// decodeProto parses text into the message to. It first calls pay with the number of parts.
func decodeProto(text []byte, to proto.Message, reserve func(parts int64) error) error {
	parts, err := countParts(text, to.ProtoReflect().Descriptor(), maxNesting)
	if err != nil {
		return err
	}
	if err := reserve(parts); err != nil {
		return err
	}
	if (proto.UnmarshalOptions{DiscardUnknown: true}).Unmarshal(text, to) != nil {
		return errMalformed
	}
	return nil
}

// countJSONParts is [countParts] for JSON. It also counts the braces and commas in strings, which keys and values do
// not have: they are in base64.
func countJSONParts(text []byte) (parts int64, err error) {
	const elementsInPart = 8 // Elements that are no objects are numbers or strings, and much smaller.
	parts = int64(bytes.Count(text, []byte("{")))
	if parts > maxParts {
		return 0, rpctypes.ErrGRPCTooManyOps
	}
	return max(1, parts) + int64(bytes.Count(text, []byte(","))/elementsInPart), nil
}

// decodeJSON parses text into the message to. As in etcd, an empty text is a message without fields.
func decodeJSON(text []byte, to any) error {
	if len(bytes.TrimSpace(text)) == 0 {
		return nil
	}
	options := protojson.UnmarshalOptions{DiscardUnknown: true, RecursionLimit: maxNesting}
	if err := options.Unmarshal(text, to.(proto.Message)); err != nil {
		return invalidArgument("invalid JSON in request body: %s", errorText(err))
	}
	return nil
}
