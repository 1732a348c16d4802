package framework

import (
	"context"
	"fmt"
	"net/url"

	"understudy.example/client/internal/admin"
	"understudy.example/client/internal/show"
)

// PathNodes is the collection path of admin requests that concern a node.
const PathNodes = "/v1/nodes"

// ItemPath returns the URL path of the node, map, user or monitor name, under the collection path root.
func ItemPath(root, name string) string { return root + "/" + url.PathEscape(name) }

// ForceQuery returns the URL query for --force, or "" if force is false.
func ForceQuery(force bool) string {
	if force {
		return "?force=true"
	}
	return ""
}

// SendRequest sends an admin request and prints the response, either as JSON or as formatted by format.
func SendRequest[T any](ctx context.Context, s Session, method, path string, req any, format func(T) string) error {
	response, err := admin.Send[T](ctx, s.Monitors, method, path, req)
	switch {
	case err != nil:
		return err
	case s.JSON:
		return show.JSON(s.Stdout, response)
	}
	_, err = fmt.Fprintln(s.Stdout, format(response))
	return err
}
