package api

import (
	"context"
	"errors"
	"slices"
	"testing"
)

func TestAllFollowsCursors(t *testing.T) {
	pages := map[string]Page[int]{"": {[]int{1, 2}, "a"}, "a": {nil, "b"}, "b": {[]int{3}, ""}}
	failure := errors.New("unavailable")
	list := func(_ context.Context, f NodeFilter) (Page[int], error) {
		if f.Limit != MaxPageSize || f.Search != "web" {
			t.Errorf("called with %+v", f)
		}
		if page, ok := pages[f.After]; ok {
			return page, nil
		}
		return Page[int]{}, failure
	}
	filter := NodeFilter{Search: "web"}
	if got, err := All(t.Context(), list, filter); err != nil || !slices.Equal(got, []int{1, 2, 3}) {
		t.Errorf("got %v, %v", got, err)
	}
	delete(pages, "b")
	if got, err := All(t.Context(), list, filter); err != failure || got != nil {
		t.Errorf("after a failed page: got %v, %v", got, err)
	}
}
