package main

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"strings"
)

const configMaps = "https://127.0.0.1:6443/api/v1/namespaces/default/configmaps"

// api is a client for the local API server. Unlike the Kubernetes client it never retries, so it exposes every failure.
type api struct {
	http  *http.Client
	token string
}

// object is a Kubernetes object or list.
type object struct {
	Metadata struct{ Name, ResourceVersion string }
	Items    []object
	Message  string // error message
}

func newAPI(token string) api {
	selfSigned := &tls.Config{InsecureSkipVerify: true}
	return api{&http.Client{Transport: &http.Transport{TLSClientConfig: selfSigned}}, token}
}

// open sends a request and returns the body of a successful response.
func (a api) open(ctx context.Context, method, query, body string) (io.ReadCloser, error) {
	request, err := http.NewRequestWithContext(ctx, method, configMaps+query, strings.NewReader(body))
	if err != nil {
		return nil, err
	}
	request.Header.Set("Authorization", "Bearer "+a.token)
	request.Header.Set("Content-Type", "application/json")
	response, err := a.http.Do(request)
	if err != nil {
		return nil, err
	}
	if response.StatusCode >= 300 {
		defer response.Body.Close()
		text, _ := io.ReadAll(response.Body)
		return nil, fmt.Errorf("%s: %s", response.Status, text)
	}
	return response.Body, nil
}

func (a api) call(ctx context.Context, method, query, body string) (o object, err error) {
	response, err := a.open(ctx, method, query, body)
	if err != nil {
		return o, err
	}
	defer response.Close()
	err = json.NewDecoder(response).Decode(&o)
	return o, err
}

// watchedWriter returns a function that creates an object and waits for its event. All events come from one watch,
// which lasts until ctx is done. A missing or duplicate event is an error.
func (a api) watchedWriter(ctx context.Context, label string) (writer, error) {
	query := "?labelSelector=load%3D" + label
	list, err := a.call(ctx, "GET", query, "")
	if err != nil {
		return nil, err
	}
	watch, err := a.open(ctx, "GET", query+"&watch=1&resourceVersion="+list.Metadata.ResourceVersion, "")
	if err != nil {
		return nil, err
	}
	events := json.NewDecoder(watch)
	return func(ctx context.Context, name string) error {
		defer context.AfterFunc(ctx, func() { watch.Close() })()
		manifest := fmt.Sprintf(`{"metadata": {"name": %q, "labels": {"load": %q}}}`, name, label)
		if _, err := a.call(ctx, "POST", "", manifest); err != nil {
			return err
		}
		var event struct {
			Type   string
			Object object
		}
		if err := events.Decode(&event); err != nil {
			return fmt.Errorf("watch: %w", err)
		}
		if event.Type != "ADDED" || event.Object.Metadata.Name != name {
			return fmt.Errorf("unexpected watch event: %+v", event)
		}
		return nil
	}, nil
}
