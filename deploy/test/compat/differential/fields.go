package main

import (
	"fmt"
	"math/rand/v2"

	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// eachMessage calls f for m and every message nested in it.
func eachMessage(m protoreflect.Message, f func(protoreflect.Message)) {
	f(m)
	m.Range(func(fd protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		switch {
		case fd.Message() == nil:
		case fd.IsList():
			for i := range v.List().Len() {
				eachMessage(v.List().Get(i).Message(), f)
			}
		default:
			eachMessage(v.Message(), f)
		}
		return true
	})
}

// revisions is the set of request and response fields that hold a revision.
var revisions = map[protoreflect.Name]bool{
	"revision": true, "create_revision": true, "mod_revision": true, "compact_revision": true, "start_revision": true,
	"min_mod_revision": true, "max_mod_revision": true, "min_create_revision": true, "max_create_revision": true,
}

// shifted returns a copy of m with n added to every revision. Zero means unset and is left unchanged.
func shifted(m proto.Message, n int64) proto.Message {
	m = proto.Clone(m)
	eachMessage(m.ProtoReflect(), func(m protoreflect.Message) {
		m.Range(func(fd protoreflect.FieldDescriptor, v protoreflect.Value) bool {
			if revisions[fd.Name()] && v.Int() > 0 {
				m.Set(fd, protoreflect.ValueOfInt64(v.Int()+n))
			}
			return true
		})
	})
	return m
}

// longest is the maximum number of bytes printed per field.
const longest = 40

// text formats m on one line, truncating long fields.
func text(m proto.Message) string {
	if !m.ProtoReflect().IsValid() {
		return "none"
	}
	m = proto.Clone(m)
	eachMessage(m.ProtoReflect(), func(m protoreflect.Message) {
		m.Range(func(fd protoreflect.FieldDescriptor, v protoreflect.Value) bool {
			if fd.Kind() == protoreflect.BytesKind && !fd.IsList() && len(v.Bytes()) > longest {
				m.Set(fd, protoreflect.ValueOfBytes(fmt.Appendf(nil, "%s… (%d bytes)", v.Bytes()[:4], len(v.Bytes()))))
			}
			return true
		})
	})
	return fmt.Sprintf("%s{%s}", m.ProtoReflect().Descriptor().Name(), prototext.MarshalOptions{}.Format(m))
}

// minimize minimizes m by removing one field or list element at a time, keeping each removal for which try returns true.
func minimize(m proto.Message, try func(proto.Message) bool) proto.Message {
	for i := 0; ; {
		c := proto.Clone(m)
		if !removePart(c, i) {
			return m
		}
		if try(c) {
			m = c
		} else {
			i++
		}
	}
}

// removePart removes the ith field or list element of m, and reports whether it existed.
func removePart(m proto.Message, i int) bool {
	done := false
	eachMessage(m.ProtoReflect(), func(m protoreflect.Message) {
		fields := m.Descriptor().Fields()
		for f := 0; f < fields.Len() && !done; f++ {
			fd := fields.Get(f)
			parts := 0
			if fd.IsList() {
				parts = m.Get(fd).List().Len()
			} else if m.Has(fd) {
				parts = 1
			}
			if i >= parts {
				i -= parts
				continue
			}
			done = true
			if !fd.IsList() {
				m.Clear(fd)
				return
			}
			old, list := m.Get(fd).List(), m.NewField(fd).List()
			for j := range old.Len() {
				if j != i {
					list.Append(old.Get(j))
				}
			}
			m.Set(fd, protoreflect.ValueOfList(list))
		}
	})
	return done
}

// pick returns a random element of all.
func pick[T any](r *rand.Rand, all ...T) T { return all[r.IntN(len(all))] }
