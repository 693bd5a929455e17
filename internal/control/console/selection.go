package console

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
)

// A selection is the objects to which a dialog applies.
type selection[T any] struct {
	dialog *dialog
	noun   string
	name   func(T) string
	ids    []string // as requested, including those of skipped objects
	items  []T
}

// maxSelection bounds the work of a dialog, which loads every object again for each preview.
const maxSelection = api.MaxPowerMachines

// Parameters and form fields of a bulk action.
const (
	listParam     = "list" // the URL of a filtered list, to select all its pages
	selectedField = "selected"
)

// selectList resolves the parameter "list" when the dialog opens. From then on, the form carries
// the IDs, so that the action never reaches an object that began to match later.
func (d *dialog) selectList() error {
	r := d.request
	if r.query(listParam) == "" {
		return nil
	}
	if r.Method == http.MethodPost {
		d.Selected = r.PostForm[selectedField]
		return nil
	}
	first, err := url.Parse(r.query(listParam))
	if err != nil {
		return errNoList
	}
	var ids []string
	for next := r.withURL(first).changeQuery(); next != ""; {
		t, err := r.bulkTableAt(next)
		if err != nil {
			return err
		}
		for _, row := range t.Rows {
			ids = append(ids, row.ID)
		}
		if next = t.NextPage; len(ids) > maxSelection {
			return api.Problemf(api.CodeInvalid, "more than %d rows match; narrow the filter, or use --selector in the CLI", maxSelection)
		}
	}
	d.Selected = ids
	return nil
}

var errNoList = api.Problemf(api.CodeInvalid, "the selection does not come from a list; reload the page and select again")

// withURL returns a copy of r that gets another page.
func (r *request) withURL(u *url.URL) *request {
	other := *r
	other.Request = (&http.Request{Method: http.MethodGet, Host: r.Host, URL: u, Header: r.Header}).WithContext(r.ctx)
	return &other
}

// bulkTableAt builds the page at a URL, and returns its table with bulk actions. So a selection
// follows the same filter as the list, whichever that is.
func (r *request) bulkTableAt(location string) (*table, error) {
	u, err := url.Parse(location)
	if err != nil {
		return nil, errNoList
	}
	r = r.withURL(u)
	_, pattern := r.console.mux.Handler(r.Request)
	pattern = strings.TrimPrefix(pattern, "GET ")
	build, names, values := allPages()[pattern], strings.Split(pattern, "/"), strings.Split(u.Path, "/")
	if build == nil || len(names) != len(values) {
		return nil, errNoList
	}
	for i, name := range names {
		if strings.HasPrefix(name, "{") {
			r.SetPathValue(strings.Trim(name, "{}"), values[i])
		}
	}
	p, err := build(r)
	if err != nil {
		return nil, err
	}
	for _, c := range p.Body {
		box, _ := c.(card)
		for _, inner := range box.Body {
			if t, ok := inner.(*table); ok && len(t.Bulk) > 0 {
				return t, nil
			}
		}
	}
	return nil, errNoList
}

// loadSelection loads the objects that the parameter "id" or "list" names, and shows them in the
// dialog. blocker, which may be nil, returns why an object cannot take the action. Such
// objects are skipped, and the dialog is blocked if none remains.
func loadSelection[T any](d *dialog, noun string, find func(*request, string) (T, error), name, blocker func(T) string) (selection[T], error) {
	ids := slices.Concat(d.request.URL.Query()["id"], d.Selected)
	s := selection[T]{dialog: d, noun: noun, name: name, ids: slices.Compact(slices.Sorted(slices.Values(ids)))}
	if len(s.ids) == 0 || len(s.ids) > maxSelection {
		return s, api.Problemf(api.CodeInvalid, "select 1 to %s", api.Count(maxSelection, noun))
	}
	var skipped []string
	for _, id := range s.ids {
		item, err := find(d.request, id)
		switch {
		case err != nil:
			return s, err
		case blocker == nil || blocker(item) == "":
			s.items = append(s.items, item)
		case len(s.ids) == 1:
			d.Subject, d.Blocked = name(item), blocker(item)
			return s, nil
		default:
			skipped = append(skipped, name(item)+": "+blocker(item))
		}
	}
	slices.SortStableFunc(s.items, func(a, b T) int { return cmp.Compare(name(a), name(b)) })
	s.show(skipped)
	return s, nil
}

// maxSkippedShown keeps the skipped objects from pushing the affected ones out of view.
const maxSkippedShown = 6

// show names the selected objects in the dialog, and lists those that are skipped.
func (s selection[T]) show(skipped []string) {
	d := s.dialog
	if len(s.ids) == 1 {
		d.Subject = s.name(s.items[0])
		return
	}
	var names []string
	for _, item := range s.items {
		names = append(names, s.name(item))
	}
	if d.Subject = api.Count(len(names), s.noun); len(names) > 0 {
		d.Details = append(d.Details, chips(names...))
	} else {
		d.Blocked = "None of the selected " + s.noun + "s can take this action."
	}
	if slices.Sort(skipped); len(skipped) > 0 {
		title := fmt.Sprintf("%d of the %d selected %ss will be skipped", len(skipped), len(s.ids), s.noun)
		if len(skipped) > maxSkippedShown {
			skipped = append(skipped[:maxSkippedShown-1], fmt.Sprintf("and %d more", len(skipped)-maxSkippedShown+1))
		}
		d.Details = append(d.Details, notice{Tone: display.Warning, Title: title, Items: skipped})
	}
}

// setCommand sets the dialog's command to one line per object.
func (s selection[T]) setCommand(args func(T) []string) {
	var lines []string
	for _, item := range s.items {
		lines = append(lines, command(args(item)...))
	}
	s.dialog.Command = strings.Join(lines, "\n")
}

// setRun makes the dialog call request for each object. With several objects, a failure
// does not stop the others, and the dialog lists the failures afterwards. done is a verb
// in the past tense.
func (s selection[T]) setRun(done string, request func(context.Context, T) error) {
	d := s.dialog
	d.Done = done + " " + d.Subject
	d.Run = func(ctx context.Context) error {
		if len(s.items) == 1 {
			return request(ctx, s.items[0])
		}
		if api.IsDryRun(ctx) {
			return api.ErrDryRun
		}
		var failures []string
		for i, item := range s.items {
			if err := request(api.WithIdempotencyKey(ctx, fmt.Sprint(d.IdempotencyKey, "-", d.Revision, "-", i)), item); err != nil {
				failures = append(failures, s.name(item)+": "+d.request.console.toProblem(err).Error())
			}
		}
		if len(failures) > 0 {
			d.Done = fmt.Sprintf("%s %d of %s", done, len(s.items)-len(failures), api.Count(len(s.items), s.noun))
			d.Result = append(d.Result, notice{Tone: display.Danger, Title: d.Done + ". These failed:", Items: failures})
		}
		return nil
	}
}

// labelChange adds the fields that set and remove labels, and returns the change and its
// command-line arguments. It shows the current labels if only one object is selected.
func (s selection[T]) labelChange(current map[string]string) (c api.LabelChange, args []string) {
	d := s.dialog
	d.Submit, d.Done = "Save", "Changed the labels of "+d.Subject
	if len(s.items) == 1 && len(current) > 0 {
		d.Details = append(d.Details, labelChips(current))
	}
	c.Set, args = d.labels(field{Name: "labels", Label: "Set labels", Placeholder: "rack=r1 role=web"})
	c.Remove = d.words(field{Name: "remove", Label: "Remove labels", Placeholder: "role"})
	for _, key := range c.Remove {
		args = append(args, key+"-")
	}
	if len(args) == 0 {
		d.Fields[len(d.Fields)-2].invalid = "enter a label to set or remove"
		args = []string{"KEY=VALUE"}
	}
	return c, args
}
