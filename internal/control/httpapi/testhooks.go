package httpapi

import (
	"net/http"
	"reflect"
	"time"

	"github.com/danielgtaylor/huma/v2"

	"muster.internal/api"
	"muster.internal/internal/control/ratelimit"
)

// This file exports internals for the package's tests, which are all external. One in-package test would
// make Go compile the package a second time, which takes half a minute because of its generic routes.

// UnmarshalForTest decodes a request's body.
func UnmarshalForTest(data []byte, v any) error { return unmarshalStrict(data, v) }

// SplitMarkForTest returns the field and the message in the text of an error of UnmarshalForTest.
func SplitMarkForTest(text string) (field, message string, ok bool) { return splitMark(text) }

// MeasureForTest returns the number of bytes and of values in a JSON document that arrives in parts.
func MeasureForTest(parts ...string) (bytes, values int, problem *api.Problem) {
	var s shapeScanner
	for _, part := range parts {
		if problem := s.scan([]byte(part), ratelimit.MaxValues); problem != nil {
			return 0, 0, problem
		}
	}
	return s.bytes, s.values, nil
}

// KeepAliveForTest sends keepalives on w until the returned writer is written to, or stop is called.
func KeepAliveForTest(w http.ResponseWriter, interval time.Duration) (_ http.ResponseWriter, stop func()) {
	k := newKeepaliveWriter(w, interval, new(keepalivePace))
	return k, k.stop
}

// KeepalivePaceForTest returns the function with which a new replica chooses the time between keepalives.
func KeepalivePaceForTest() func(interval time.Duration, dueAt, now time.Time) time.Duration {
	return new(keepalivePace).next
}

// PathsForTest returns the paths of the OpenAPI document.
func (a *API) PathsForTest() map[string]*huma.PathItem { return a.huma.OpenAPI().Paths }

// LimitsForTest returns an operation's limits, with the defaults filled in.
func LimitsForTest(o *api.Operation) api.Limits { return newRoute(o).limits }

// InputForTest returns the type to which an operation's requests are decoded, and whether its Body is a machine's message.
func (a *API) InputForTest(o *api.Operation) (input reflect.Type, hasMessage bool) {
	r := a.routes[o.Route]
	return r.input, r.hasMessage()
}
