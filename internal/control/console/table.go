package console

import (
	"fmt"
	"slices"
	"strconv"

	"muster.internal/api"
)

const (
	pageSize    = 50
	cursorParam = "after"
)

// A table lists objects. On a narrow screen, each row becomes a block.
type table struct {
	Columns []column
	Rows    []*row
	Empty   empty // shown instead of a table without rows
	// Bulk holds the buttons that act on all selected rows. Their requests carry the rows' IDs in the
	// parameter "id". If the operator selects the rows of all pages, they carry the list's URL in the
	// parameter "list" instead.
	Bulk []button

	Summary             string // such as "50 of 120 machines"
	FirstPage, NextPage string
}

func (*table) template() string { return "table" }

type column struct {
	Title     string
	SortHref  string
	Secondary bool   // omitted on a narrow screen
	SortOrder string // ascending or descending, for the current sort column
}

type row struct {
	ID    string
	Cells []value
	Menu  []button
}

// newTable returns a table with the given column titles.
func newTable(ifEmpty empty, titles ...string) *table {
	t := &table{Empty: ifEmpty}
	for _, title := range titles {
		t.Columns = append(t.Columns, column{Title: title})
	}
	return t
}

// add appends a row. id must identify the row's object, so that selection and focus stay with that
// object when the table changes. id may be empty if rows have no links or actions.
func (t *table) add(id string, cells ...value) *row {
	t.Rows = append(t.Rows, &row{ID: id, Cells: cells})
	return t.Rows[len(t.Rows)-1]
}

func (r *row) withMenu(buttons ...button) { r.Menu = shownButtons(buttons) }

// ElementID returns an HTML ID that is unique to the row's object and table.
func (t *table) ElementID(r *row) string { return shortDigest(t.Columns[0].Title + "\x00" + r.ID) }

// HasMenus reports whether any row has actions.
func (t *table) HasMenus() bool {
	return slices.ContainsFunc(t.Rows, func(r *row) bool { return len(r.Menu) > 0 })
}

// paginate adds links to the first and the next page of the list. next is the API's cursor for the
// next page, or "" on the last page. The link puts the cursor into the URL, where r.paging reads it.
func (t *table) paginate(r *request, next string) *table {
	if r.query(cursorParam) != "" {
		t.FirstPage = r.changeQuery() // the same URL without the cursor
	}
	if next != "" {
		t.NextPage = r.changeQuery(cursorParam, next)
	}
	return t
}

// paging selects the page of an API list that the URL's cursor names.
func (r *request) paging() api.Paging {
	return api.Paging{After: r.query(cursorParam), Limit: r.pageLimit()}
}

// pageLimit returns the number of rows to ask the API for.
func (r *request) pageLimit() int {
	if r.selecting { // the list is not displayed, but built only to collect the IDs of its rows
		return api.MaxPageSize
	}
	return pageSize
}

// pageOf paginates a list that the API returns whole. It adds the page links to t, and returns the
// items of the requested page, for which the caller adds rows. The URL's cursor is an index into the list.
func pageOf[T any](r *request, t *table, all []T) []T {
	start, _ := strconv.Atoi(r.query(cursorParam))
	if start < 0 || start >= len(all) {
		start = 0
	}
	end, next := min(start+pageSize, len(all)), ""
	if end < len(all) {
		next = strconv.Itoa(end)
	}
	t.paginate(r, next)
	if len(all) > pageSize {
		t.Summary = fmt.Sprintf("%d to %d of %d", start+1, end, len(all))
	}
	return all[start:end]
}

// sortable turns column titles into links that set the parameter "sort" to the column's
// key, or to "-key" for descending order. keys maps the titles of the sortable columns to their
// keys. The argument current is the value of "sort" that is in effect.
func (t *table) sortable(r *request, current string, keys map[string]string) {
	for i := range t.Columns {
		c := &t.Columns[i]
		key, ok := keys[c.Title]
		if !ok {
			continue
		}
		switch current {
		case key:
			c.SortOrder, key = "ascending", "-"+key
		case "-" + key:
			c.SortOrder = "descending"
		}
		c.SortHref = r.changeQuery("sort", key)
	}
}

// emptyUnlessFiltered returns the message for a table without rows. That is e, unless the URL sets one
// of the given filter parameters. The message then says that nothing matches, and offers to clear them.
func (r *request) emptyUnlessFiltered(e empty, params ...string) empty {
	if slices.ContainsFunc(params, func(p string) bool { return r.query(p) != "" }) {
		var cleared []string
		for _, p := range params {
			cleared = append(cleared, p, "")
		}
		return empty{
			Title:   "Nothing matches these filters",
			Buttons: []button{linkButton("Clear filters", r.changeQuery(cleared...))},
		}
	}
	return e
}

// removeColumn removes the column with the given title, after the rows have been added.
func (t *table) removeColumn(title string) {
	i := slices.IndexFunc(t.Columns, func(c column) bool { return c.Title == title })
	t.Columns = slices.Delete(t.Columns, i, i+1)
	for _, r := range t.Rows {
		r.Cells = slices.Delete(r.Cells, i, i+1)
	}
}

// A pager shows only a table's page links, for a list whose items are not shown as a table.
type pager struct{ *table }

func (pager) template() string { return "pager" }
