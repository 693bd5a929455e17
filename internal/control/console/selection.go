package console

import (
	"cmp"
	"context"
	"fmt"
	"iter"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/internal/domain/display"
)

// A source says how to load and name one kind of object.
type source[T any] struct {
	noun     string
	id, name func(T) string
	find     func(id string) (T, error)
	all      iter.Seq2[T, error] // read instead of finding each, if more than a page is selected
	blocker  func(T) string      // why an object cannot take the action, or ""; may be nil
	// refusals asks the API why some of several objects cannot take the action, by their IDs. It may be nil.
	refusals func([]T) map[string]string
}

// A selection is the objects to which a dialog applies.
type selection[T any] struct {
	source[T]
	dialog *dialog
	ids    []string // as requested, including those of skipped objects
	items  []T
}

// maxSelection is the longest list that the API accepts. That many IDs also fit into a form.
const maxSelection = api.DefaultValueLimit

// Parameters and form fields of a bulk action.
const (
	listParam     = "list" // the URL of a filtered list, to select all its pages
	selectedField = "selected"
)

// selectList resolves the parameter "list" when the dialog opens. From then on, the form carries
// the IDs, so that the action never reaches an object that began to match later. They share one
// field, because net/url limits the number of fields.
func (d *dialog) selectList() error {
	r := d.request
	if r.query(listParam) == "" {
		return nil
	}
	if r.Method == http.MethodPost {
		d.Selected = r.PostForm.Get(selectedField)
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
			ids = append(ids, url.PathEscape(row.ID))
		}
		if next = t.NextPage; len(ids) > maxSelection {
			return api.Problemf(api.CodeInvalid, "more than %d rows match; narrow the filter", maxSelection)
		}
	}
	d.Selected = strings.Join(ids, " ")
	return nil
}

// selectedIDs returns the distinct IDs that the parameter "id" or "list" names.
func (d *dialog) selectedIDs() []string {
	ids := d.request.URL.Query()["id"]
	for escaped := range strings.FieldsSeq(d.Selected) {
		id, _ := url.PathUnescape(escaped) // a malformed one is not found
		ids = append(ids, id)
	}
	slices.Sort(ids)
	return slices.Compact(ids)
}

// withSelection returns the URL of another action on the objects of r's dialog. from may be empty.
func (r *request) withSelection(actionID, from string) string {
	pairs := []string{fromParam, from, listParam, r.query(listParam)}
	for _, id := range r.URL.Query()["id"] {
		pairs = append(pairs, "id", id)
	}
	return withQuery("/actions/"+actionID, pairs...)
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
	r.selecting = true
	list, pattern := r.console.routeOf(u)
	names, values := strings.Split(pattern, "/"), strings.Split(u.Path, "/")
	if list.build == nil || len(names) != len(values) {
		return nil, errNoList
	}
	for i, name := range names {
		if strings.HasPrefix(name, "{") {
			r.SetPathValue(strings.Trim(name, "{}"), values[i])
		}
	}
	p, err := list.build(r)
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

const vanished = "It no longer exists."

// loadSelection loads the selected objects, and shows them in the dialog. Those that cannot take the
// action are skipped, and the dialog is blocked if none remains.
func loadSelection[T any](d *dialog, from source[T]) (selection[T], error) {
	s := selection[T]{source: from, dialog: d, ids: d.selectedIDs()}
	if len(s.ids) == 0 || len(s.ids) > maxSelection {
		return s, api.Problemf(api.CodeInvalid, "select 1 to %s", api.Count(maxSelection, s.noun))
	}
	if s.blocker == nil {
		s.blocker = func(T) string { return "" }
	}
	listed, err := s.readList()
	if err != nil {
		return s, err
	}
	skipped := map[string][]string{} // names, by reason
	for _, id := range s.ids {
		var err error
		item, found := listed[id]
		if !found || d.Destructive && s.blocker(item) == "" { // a list may lag
			item, err = s.find(id)
		}
		switch {
		case isNotFound(err) && len(s.ids) > 1:
			skipped[vanished] = append(skipped[vanished], id)
		case err != nil:
			return s, err
		case s.blocker(item) == "":
			s.items = append(s.items, item)
		case len(s.ids) == 1:
			d.Subject = s.name(item)
			d.Blocked = s.blocker(item)
			return s, nil
		default:
			skipped[s.blocker(item)] = append(skipped[s.blocker(item)], s.name(item))
		}
	}
	if s.refusals != nil && len(s.ids) > 1 {
		reasons := s.refusals(s.items)
		s.items = slices.DeleteFunc(s.items, func(item T) bool {
			reason, refused := reasons[s.id(item)]
			if refused {
				skipped[reason] = append(skipped[reason], s.name(item))
			}
			return refused
		})
	}
	slices.SortStableFunc(s.items, func(a, b T) int { return cmp.Compare(s.name(a), s.name(b)) })
	s.show(skipped)
	return s, nil
}

// readList returns the selected objects by ID, or none if it is cheaper to find each.
func (s selection[T]) readList() (map[string]T, error) {
	if len(s.ids) <= pageSize {
		return nil, nil
	}
	listed := map[string]T{}
	for item, err := range s.all {
		if err != nil {
			return nil, err
		}
		if _, selected := slices.BinarySearch(s.ids, s.id(item)); selected {
			listed[s.id(item)] = item
		}
	}
	return listed, nil
}

// abbreviate returns at most a page of items, the last of which may count the others.
func abbreviate(items []string) []string {
	const limit = pageSize
	if len(items) <= limit {
		return items
	}
	return append(items[:limit-1:limit-1], fmt.Sprintf("and %d more", len(items)-limit+1))
}

// show names the selected objects in the dialog, and lists those that are skipped. A destructive
// action names every one.
func (s selection[T]) show(skipped map[string][]string) {
	d := s.dialog
	if len(s.ids) == 1 {
		d.Subject = s.name(s.items[0])
		return
	}
	var names []string
	for _, item := range s.items {
		names = append(names, s.name(item))
	}
	if d.Subject = api.Count(len(names), s.noun); !d.Destructive {
		names = abbreviate(names)
	}
	if len(names) > 0 {
		d.Details = append(d.Details, chips(names...))
	} else {
		d.Blocked = "None of the selected " + s.noun + "s can take this action."
	}
	if len(skipped) > 0 {
		n := notice{
			Tone:  display.Warning,
			Title: fmt.Sprintf("%d of the %d selected %ss will be skipped", len(s.ids)-len(s.items), len(s.ids), s.noun),
		}
		for _, reason := range sortedKeys(skipped) {
			slices.Sort(skipped[reason])
			n.Items = append(n.Items, api.JoinNames(skipped[reason])+": "+reason)
		}
		d.Details = append(d.Details, n)
	}
}

// setCommand sets the dialog's command to one line per object.
func (s selection[T]) setCommand(args func(T) []string) {
	var lines []string
	for _, item := range s.items {
		lines = append(lines, command(args(item)...))
	}
	s.dialog.commands, s.dialog.Command = lines, strings.Join(lines, "\n")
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
			return s.record(ctx, request)
		}
		var failures []string
		for i, item := range s.items {
			if err := request(api.WithIdempotencyKey(ctx, fmt.Sprint(d.IdempotencyKey, "-", d.Revision, "-", i)), item); err != nil {
				failures = append(failures, s.name(item)+": "+d.request.console.toProblem(err).Error())
			}
		}
		if len(failures) > 0 {
			d.Done = fmt.Sprintf("%s %d of %s", done, len(s.items)-len(failures), api.Count(len(s.items), s.noun))
			d.Result = append(d.Result, notice{
				Tone:  display.Danger,
				Title: d.Done + ". These failed:",
				Items: abbreviate(failures),
			})
		}
		return nil
	}
}

// record is the dry run of several objects. It only records their requests for the preview.
func (s selection[T]) record(ctx context.Context, request func(context.Context, T) error) error {
	if onlyChecks(ctx) {
		return api.ErrDryRun
	}
	for _, item := range s.items {
		_ = request(ctx, item) // a request that is not recorded fails for real too, and is listed then
	}
	return api.ErrDryRun
}

// labelChange adds the fields that set and remove labels, and returns the change and its
// command-line arguments. It shows the current labels if only one object is selected.
func (s selection[T]) labelChange(current map[string]string) (c api.LabelChange, args []string) {
	d := s.dialog
	d.Submit = "Save"
	d.Done = "Changed the labels of " + d.Subject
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
