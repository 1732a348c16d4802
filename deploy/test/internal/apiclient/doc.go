// Package apiclient is a client generated from the OpenAPI specification by oapi-codegen. To save compile time, it is
// checked in and covers only the key operations.
//
// After changing the specification, run: go generate ./deploy/test/internal/apiclient
package apiclient

//go:generate go run github.com/oapi-codegen/oapi-codegen/v2/cmd/oapi-codegen@v2.9.0 -package apiclient -generate types,client -include-tags keys -o client.gen.go ../../../../pkg/daemon/httpapi/openapi.yaml
//go:generate sh -c "sha256sum < ../../../../pkg/daemon/httpapi/openapi.yaml > openapi.sha256"
