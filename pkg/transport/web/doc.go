// Package web has what all processes do alike over HTTP:
//
//	error.go     errors as application/problem+json (RFC 9457), and the status of each code
//	call.go      sends a message in JSON, and reads the answer
//	deadline.go  refuses orders that are read after their sender has given up
//	forward.go   sends a request on to the process that decides about it
//	events.go    writes and reads server-sent events
//	follow.go    follows the events of the monitors
//	body.go      reads a body for which there is memory
//	slow.go      ends requests whose client does not send the body, or does not read the answer
package web
