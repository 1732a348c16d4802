package scripting

import (
	"fmt"
	"strings"

	"understudy.example/pkg/redis/lua"
	"understudy.example/pkg/redis/resp"
)

// This file implements https://redis.io/docs/latest/develop/programmability/lua-api/#data-type-conversion.

// maxReplyDepth limits the nesting of a script's reply, which may be a cyclic table.
const maxReplyDepth = 32

// field returns a field of a table, if it has the type T.
func field[T any](value lua.Value, name string) (result T, ok bool) {
	if table, isTable := value.(*lua.Table); isTable {
		result, ok = table.Get(name).(T)
	}
	return result, ok
}

// formatArgument formats a number as Redis passes it to a command.
func formatArgument(n float64) string {
	if n == 0 { // It loses its sign.
		return "0"
	}
	return resp.FormatDouble(n)
}

// toLua converts a command's reply, as RESP2 would present it.
func toLua(c lua.Call, r resp.Reply) lua.Value {
	switch r := resp.ToRESP2(r).(type) {
	case int64:
		return float64(r)
	case string:
		return c.NewString(r)
	case resp.Status:
		return c.NewRecord("ok", string(r))
	case resp.ErrorReply:
		return c.NewRecord("err", string(r))
	case []resp.Reply:
		elements := make([]lua.Value, len(r))
		for i, element := range r {
			elements[i] = toLua(c, element)
		}
		return c.NewList(elements)
	}
	return false
}

// toReply converts a script's result, and charges it to the execution.
func (i *interpreter) toReply(value lua.Value, depth int) resp.Reply {
	if depth > maxReplyDepth {
		i.outer.Abort(errScriptNesting)
	}
	if i.outer.Err() != nil {
		return nil
	}

	i.outer.Spend(conversionSteps(value))
	r := toScalarReply(value)
	i.outer.ChargeReply(resp.ReplyBytes(r))
	table, isTable := value.(*lua.Table)
	if r != nil || !isTable {
		return r
	}

	var elements []resp.Reply
	if fields, ok := field[*lua.Table](table, "map"); ok {
		i.outer.Spend(int64(fields.Slots()))
		for key, value := range fields.All() {
			elements = append(elements, i.toReply(key, depth+1), i.toReply(value, depth+1))
		}
		return resp.MapReply(elements)
	}
	if members, ok := field[*lua.Table](table, "set"); ok {
		i.outer.Spend(int64(members.Slots()))
		for member := range members.All() {
			elements = append(elements, i.toReply(member, depth+1))
		}
		return resp.SetReply(elements)
	}

	for n := 1; i.outer.Err() == nil && table.At(n) != nil; n++ {
		elements = append(elements, i.toReply(table.At(n), depth+1))
	}
	return elements
}

// conversionSteps returns the work of [toScalarReply]. The limit on a reply's size misses the text that it trims.
func conversionSteps(value lua.Value) int64 {
	message, _ := field[string](value, "err")
	parts, _ := field[lua.Value](value, "verbatim_string")
	format, _ := field[string](parts, "format")
	return int64(valueSteps + len(message) + len(format))
}

// toScalarReply converts any value but a list, a map or a set, for which it returns nil.
func toScalarReply(value lua.Value) resp.Reply {
	switch value := value.(type) {
	case string:
		return value
	case float64:
		return lua.ToInteger(value)
	case bool:
		if value {
			return int64(1)
		}
	}

	// A trimmed text is copied, because the reply is charged only for what remains, but would keep all of it alive.
	if text, ok := field[string](value, "err"); ok {
		return resp.ErrorReply(strings.Clone(strings.TrimRight(resp.BeforeZero(text), "\r\n")))
	}
	if text, ok := field[string](value, "ok"); ok {
		return resp.Status(strings.Clone(resp.BeforeZero(text)))
	}
	if n, ok := field[float64](value, "double"); ok {
		return resp.Double(n)
	}
	if digits, ok := field[string](value, "big_number"); ok {
		return resp.BigNumber(strings.NewReplacer("\r", " ", "\n", " ").Replace(digits))
	}

	parts, _ := field[lua.Value](value, "verbatim_string")
	format, hasFormat := field[string](parts, "format")
	if text, hasText := field[string](parts, "string"); hasFormat && hasText {
		return resp.Verbatim{Format: fmt.Sprintf("%.3s   ", resp.BeforeZero(format))[:3], Text: text}
	}
	return nil
}
