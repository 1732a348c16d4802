package cli

import (
	"context"
	"fmt"
	"net/url"

	"understudy.example/client/internal/admin"
	"understudy.example/client/internal/show"
)

const pathNodes = "/v1/nodes"

// itemPath returns the URL path of the node, map, user or monitor name, under the collection path root.
func itemPath(root, name string) string { return root + "/" + url.PathEscape(name) }

// forceQuery returns the URL query for --force, or "" if force is false.
func forceQuery(force bool) string {
	if force {
		return "?force=true"
	}
	return ""
}

// sendRequest sends an admin request and prints the response, either as JSON or as formatted by format.
func sendRequest[T any](ctx context.Context, s session, method, path string, req any, format func(T) string) error {
	response, err := admin.Send[T](ctx, s.monitors, method, path, req)
	switch {
	case err != nil:
		return err
	case s.json:
		return show.JSON(s.Stdout, response)
	}
	_, err = fmt.Fprintln(s.Stdout, format(response))
	return err
}
