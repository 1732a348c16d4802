package attack

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"fmt"
	"net"
	"slices"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/frame"
	"understudy.example/pkg/transport/rpc"
)

// Frame types, methods and chunk size, duplicated from package rpc because its client cannot misbehave.
const (
	frameCall, frameMore, frameFetch                frame.Type = 1, 2, 4
	frameLong, frameLast, frameAbort                frame.Type = 6, 8, 9
	frameReject, frameNoMemory                      frame.Type = 10, 11
	framePong, frameBye                             frame.Type = 14, 15
	methodRange, methodTxn, methodWatch, forwardBit byte       = 1, 2, 3, 0x80

	rpcChunkSize = 64 << 10
)

func rpcProtocol() Protocol {
	return Protocol{name: "rpc", open: openRPC, message: rpcMessage, multiplexed: true}
}

func rpcMessage(k kind, p parameters) message {
	call := func(method byte, body []byte) message {
		if p.forward {
			method |= forwardBit
		}
		return message{method: string([]byte{method}), body: body}
	}
	poll := func(key string, wait bool) message {
		body := kv.AppendWatch(nil, &kv.WatchRequest{Key: key, After: kv.Revision(p.since), Resumed: true})
		if wait {
			return call(methodWatch, append(body, 1))
		}
		return call(methodWatch, append(body, 0))
	}
	txn := &kv.Txn{Then: []kv.Op{{Kind: kv.OpRange, Key: tinyKey}}}
	switch k {
	case plain:
	case waiting:
		return poll(quietKey, !p.trial)
	case events:
		return poll(longKey, false)
	case small:
		txn.If = []kv.Cond{{Key: tinyKey, Target: kv.TargetValue, Value: string(filler(p.size(smallBytes)))}}
	case large:
		txn.If = []kv.Cond{{Key: tinyKey, Target: kv.TargetValue, Value: string(filler(p.size(largeBytes)))}}
	case expanding:
		return call(methodTxn, expandingTxn(p.size(expandingBytes/2)))
	case shortResponse:
		if !p.writer {
			return call(methodRange, kv.AppendRange(nil, &kv.RangeRequest{Key: shortKey}))
		}
		txn.Then[0].Key = shortKey
	case longResponse:
		txn.Then[0].Key = longKey
	case costly: // No key matches, so each is compared with every version. 32 versions cost one condition.
		versions := slices.Repeat([]uint64{0}, 1+p.size(32*etcdOps))
		txn.If = []kv.Cond{{Key: manyKeys, End: manyKeysEnd, Target: kv.TargetVersion, Operator: kv.NotEqual, Numbers: versions}}
	}
	if p.writer {
		txn.Then = append(txn.Then, kv.Op{Kind: kv.OpPut, Key: markKey})
	}
	return call(methodTxn, kv.AppendTxn(nil, txn))
}

// expandingTxn returns a transaction whose last branch has ops two-byte operations.
func expandingTxn(ops int) []byte {
	b := kv.AppendTxn(nil, &kv.Txn{Then: []kv.Op{{Kind: kv.OpRange, Key: tinyKey}}})
	op := kv.AppendOps(nil, []kv.Op{{Kind: kv.OpDelete}})[1:]
	return append(binary.AppendUvarint(b[:len(b)-1], uint64(ops)), bytes.Repeat(op, ops)...)
}

// rpcConn is a connection that speaks package rpc's protocol.
type rpcConn struct {
	in     *bufio.Reader
	out    *bufio.Writer
	callID uint64 // of the latest call
}

func openRPC(raw net.Conn, password string) (conn, error) {
	h, err := upgrade(raw, password, rpc.Path, "Host: "+access.MemberHost+"\r\nUpgrade: "+rpc.Protocol+"\r\n")
	if err != nil {
		return nil, err
	}
	return &rpcConn{in: h.in, out: bufio.NewWriter(h.socket)}, nil
}

func (r *rpcConn) send(m message, full bool) error {
	r.callID++
	header := append(binary.AppendUvarint([]byte{0}, uint64(len(m.body))), m.method...) // no timeout
	header = append(binary.LittleEndian.AppendUint32(nil, uint32(len(header))), header...)
	t := frameCall
	for chunk := range slices.Chunk(truncateBody(m.body, full), rpcChunkSize) {
		r.write(t, header, chunk)
		t, header = frameMore, nil
	}
	if full {
		r.write(frameFetch, nil, nil) // Long responses are sent only on request.
	}
	return r.out.Flush()
}

// write writes a frame for the latest call. Errors are reported by Flush.
func (r *rpcConn) write(t frame.Type, header, chunk []byte) {
	b := frame.AppendHeader(nil, t, 0, 8+len(header)+len(chunk))
	_, _ = r.out.Write(append(binary.LittleEndian.AppendUint64(b, r.callID), header...))
	_, _ = r.out.Write(chunk)
}

func (r *rpcConn) receive() ([]byte, error) {
	for {
		h, payload, err := frame.Read(r.in, nil)
		if err != nil {
			return nil, err
		}
		text := payload[min(8, len(payload)):]
		switch h.Type {
		case frameLong:
			return nil, nil
		case frameLast:
			if len(text) > 0 && text[0] == 1 {
				return nil, rejection{text: fmt.Sprint(kv.NewDecoder(string(text[1:])).Error())}
			}
			return text, nil
		case frameAbort, frameReject, frameNoMemory:
			return nil, rejection{text: string(text)}
		case frameBye:
			return nil, fmt.Errorf("the process has closed the connection: %s", payload)
		default:
		}
	}
}

// keepAlive responds to a ping that may not have been read.
func (r *rpcConn) keepAlive() error {
	_, _ = r.out.Write(frame.Append(nil, framePong, 0, nil))
	return r.out.Flush()
}
