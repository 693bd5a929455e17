package httpapi

import (
	"time"

	"muster.internal/api"
	"muster.internal/internal/domain/lifecycle"
)

// Inputs that many routes share.
type (
	noInput     struct{}
	body[T any] struct{ Body T }
	uuidInput   struct {
		UUID string `path:"uuid" maxLength:"64"`
	}
	uuidBody[T any] struct {
		UUID string `path:"uuid" maxLength:"64"`
		Body T
	}
)

type idInput struct {
	ID string `path:"id" maxLength:"64"`
}

type idBody[T any] struct {
	ID   string `path:"id" maxLength:"64"`
	Body T
}

type macBody[T any] struct {
	MAC  string `path:"mac" maxLength:"64"`
	Body T
}

// parseEvent returns the operator event named by the last segment of a path.
func parseEvent(on lifecycle.Subject, what, verb string) (api.Event, error) {
	i, ok := lifecycle.ByVerb(on, verb)
	if !ok {
		return "", api.Problemf(api.CodeNotFound, "%s has no operator event %q", what, verb)
	}
	return i.Event, nil
}

// A list is the response of an operation that returns all its items at once. Lists that
// grow with the fleet or with time return an api.Page instead.
type list[T any] struct {
	Items []T `json:"items" nullable:"false"`
}

func newList[T any](items []T, err error) (list[T], error) {
	if items == nil {
		items = []T{}
	}
	return list[T]{Items: items}, err
}

func secondsToDuration(n int) time.Duration { return time.Duration(n) * time.Second }
