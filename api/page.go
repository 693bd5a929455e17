package api

import (
	"context"
	"iter"
)

// The default and the maximum number of items in a page, for every list of the API.
const (
	DefaultPageSize = 100
	MaxPageSize     = 1000
)

// Paging selects one page of a list. Every list's filter embeds it. The other fields of
// a filter match everything if they are zero, and their tags name the query parameters.
type Paging struct {
	After string `query:"after" maxLength:"1024" doc:"The next field of the previous page"`
	Limit int    `query:"limit" minimum:"1" maximum:"1000" doc:"Page size; 100 by default"`
}

func (p *Paging) paging() *Paging { return p }

// A Page is one page of a list. It may have fewer items than the limit, or none at all, even if
// more items follow. Only an empty Next marks the end.
type Page[T any] struct {
	Items []T    `json:"items" nullable:"false"`
	Next  string `json:"next,omitempty" doc:"The after parameter for the next page; absent on the last page"`
}

// pagedFilter is a pointer to a filter that embeds Paging.
type pagedFilter[F any] interface {
	*F
	paging() *Paging
}

// Each iterates over every item of a list that matches filter, fetching pages as needed. It ends
// after yielding an error. filter.Limit sets the page size, MaxPageSize by default.
//
// An item that exists throughout the iteration is yielded exactly once. An item that is added or
// removed during the iteration is yielded at most once.
func Each[T, F any, P pagedFilter[F]](
	ctx context.Context, list func(context.Context, F) (Page[T], error), filter F,
) iter.Seq2[T, error] {
	return func(yield func(T, error) bool) {
		// Each run of the iterator advances its own copy of the filter, into which paging points.
		query := filter
		paging := P(&query).paging()
		if paging.Limit == 0 {
			paging.Limit = MaxPageSize
		}
		for {
			page, err := list(ctx, query)
			if err != nil {
				yield(*new(T), err)
				return
			}
			for _, item := range page.Items {
				if !yield(item, nil) {
					return
				}
			}
			if page.Next == "" {
				return
			}
			paging.After = page.Next
		}
	}
}

// All returns every item of a list that matches filter, fetching pages as Each does. If a page cannot
// be fetched, it returns the error and no items. For example:
//
//	nodes, err := api.All(ctx, fleet.Nodes, api.NodeFilter{Selector: "rack=r1"})
func All[T, F any, P pagedFilter[F]](ctx context.Context, list func(context.Context, F) (Page[T], error), filter F) ([]T, error) {
	all := []T{}
	for item, err := range Each[T, F, P](ctx, list, filter) {
		if err != nil {
			return nil, err
		}
		all = append(all, item)
	}
	return all, nil
}

// MinIDPrefix is the fewest characters that the Name field of a filter must have in order to match
// an object by a prefix of the object's ID.
const MinIDPrefix = 4
