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

// A request's wire size says little about its decoded size: an empty operation is two bytes on the wire and hundreds in
// memory. Its parts are therefore counted first, without allocating. A part is the request itself, a nested message or
// a list element. A request with more parts than the largest valid transaction is not decoded.
//
// Compression is disabled for both gRPC and WebSockets, so a request cannot expand on arrival.
const (
	// maxParts is the part count of the largest transaction, where each operation is two messages.
	maxParts = 1 + 2*maxTotalOps + maxTotalConds
	// maxTxnDepth is package kv's limit on transaction nesting.
	maxTxnDepth = 8
	// maxNesting limits message nesting. It allows one extra level so that JSON requests get package kv's error.
	maxNesting = 2*(maxTxnDepth+1) + 1
)

var errMalformed = status.Error(codes.Internal, "grpc: failed to unmarshal the received message: it is malformed")

// countParts counts the parts of an encoded message of type d. It fails if the count exceeds [maxParts] or the nesting
// exceeds depth.
func countParts(data []byte, d protoreflect.MessageDescriptor, depth int) (parts int64, err error) {
	if depth == 0 {
		return 0, invalidArgument("transactions are nested more than %d deep", maxTxnDepth)
	}
	for parts = 1; len(data) > 0; {
		number, kind, n := protowire.ConsumeTag(data)
		if n < 0 || kind == protowire.StartGroupType { // etcd uses no groups, and skipping one recurses.
			return 0, errMalformed
		}
		length := protowire.ConsumeFieldValue(number, kind, data[n:])
		if length < 0 {
			return 0, errMalformed
		}
		value := data[n : n+length]
		data = data[n+length:]
		switch field := d.Fields().ByNumber(number); {
		case field == nil: // Unknown fields are skipped.
		case field.Message() != nil && kind == protowire.BytesType:
			value, _ = protowire.ConsumeBytes(value)
			nested, err := countParts(value, field.Message(), depth-1)
			if err != nil {
				return 0, err
			}
			parts += nested
		case field.IsList():
			parts += int64(len(value)) // A packed list can hold one element per byte.
		}
		if parts > maxParts {
			return 0, rpctypes.ErrGRPCTooManyOps
		}
	}
	return parts, nil
}

// decodeProto calls reserve with the number of parts in data, then unmarshals data into dst.
func decodeProto(data []byte, dst proto.Message, reserve func(parts int64) error) error {
	parts, err := countParts(data, dst.ProtoReflect().Descriptor(), maxNesting)
	if err != nil {
		return err
	}
	if err := reserve(parts); err != nil {
		return err
	}
	if (proto.UnmarshalOptions{DiscardUnknown: true}).Unmarshal(data, dst) != nil {
		return errMalformed
	}
	return nil
}

// countJSONElements is [countParts] for JSON. It also counts braces and commas inside strings, but keys and values are
// base64 and contain none.
func countJSONElements(data []byte) (parts int64, err error) {
	const elementsPerPart = 8 // Non-object elements are numbers or strings, which are much smaller.
	parts = int64(bytes.Count(data, []byte("{")))
	if parts > maxParts {
		return 0, rpctypes.ErrGRPCTooManyOps
	}
	return max(1, parts) + int64(bytes.Count(data, []byte(","))/elementsPerPart), nil
}

// decodeJSON unmarshals data into dst. As in etcd, empty input is an empty message.
func decodeJSON(data []byte, dst any) error {
	if len(bytes.TrimSpace(data)) == 0 {
		return nil
	}
	options := protojson.UnmarshalOptions{DiscardUnknown: true, RecursionLimit: maxNesting}
	if err := options.Unmarshal(data, dst.(proto.Message)); err != nil {
		return invalidArgument("invalid JSON in request body: %s", errorText(err))
	}
	return nil
}
