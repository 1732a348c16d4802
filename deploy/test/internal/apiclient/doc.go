// Package apiclient is the client that a common generator makes from the OpenAPI file. It is committed, because the
// generator takes long to compile. It has only the operations on keys, for the same reason.
//
// After a change of the file, run: go generate ./deploy/test/internal/apiclient
package apiclient

//go:generate go run github.com/oapi-codegen/oapi-codegen/v2/cmd/oapi-codegen@v2.9.0 -package apiclient -generate types,client -include-tags keys -o client.gen.go ../../../../pkg/daemon/httpapi/openapi.yaml
//go:generate sh -c "sha256sum < ../../../../pkg/daemon/httpapi/openapi.yaml > openapi.sha256"
