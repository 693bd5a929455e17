package console

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"net/http"
	"slices"
	"strings"

	"muster.internal/api"
)

// An action is something that an operator can do. The browser shows it as a dialog.
type action struct {
	ID    string // last segment of its URL
	Label string // text of its button
	// Operation is the API operation that the action calls. Only operators who may call that
	// operation are offered the action.
	Operation *api.Operation
	// AlsoNeeds is a further permission that the API requires for this action, although other calls
	// of the same operation do not need it. It is usually empty.
	AlsoNeeds api.Action
	// Reason adds a field in which the operator may give a reason for the audit log. The CLI command
	// that the dialog shows as its equivalent must then accept --reason.
	Reason bool
	// Destructive actions are shown in red, and run only if what the dialog displayed is
	// still true.
	Destructive bool
	// DryRun makes the dialog send the request as a dry run whenever the input changes, so that the
	// operator sees a refusal, or the effect on workloads, before submitting. The operation must
	// support dry runs.
	DryRun bool
	// Build fills in the dialog d. It is called when the dialog opens, whenever a field changes, and on
	// submission. It must leave every change to the fleet to d.Run.
	Build func(r *request, d *dialog) error

	// machineBlocker returns why a machine cannot take the action, or "" if it can. Only the
	// actions that are made from a machineAction have it.
	machineBlocker func(api.MachineView) string
}

// A dialog is the form of an action. It is built anew for each request, from the input so far.
type dialog struct {
	Title   string // default: the action's label
	Subject string // name of the object
	Text    string // what the action does
	// Details shows the affected objects. For a destructive action, it must not contain
	// values that change by themselves, such as the time of the last heartbeat.
	Details []component
	Fields  []*field // added by the methods in form.go
	// Consequences are like Details, but depend on what the operator has entered. They are shown below the
	// fields, so that they cannot push the field that caused them out of view.
	Consequences []component
	// Preview shows the expected result of the input, below the fields. Unlike Details, it
	// may change by itself.
	Preview  []component
	Appendix component // long content, shown last so that it pushes no warning out of view
	Command  string    // the equivalent command line; see command.go
	Submit   string    // text of the submit button; default: the action's label
	Blocked  string    // why the action cannot be submitted
	Wide     bool
	// ShownTime is a time that the dialog displays. The browser sends it back in a hidden field, so
	// that the submission can use exactly the time that the operator saw.
	ShownTime string
	ReadOnly  bool // there is nothing to submit
	// Run makes the change. It must pass ctx to the API, because ctx may mark the call as a dry run.
	Run func(ctx context.Context) error

	// The next three fields say what happens after Run has succeeded. Build or Run sets Done, and
	// at most one of the other two.
	Done     string      // the message that the browser shows
	Location string      // a page to go to
	Result   []component // content to show in the dialog, which then stays open

	// Revision identifies the state that the operator is shown. Build may set it to any text that
	// changes with that state, and dialog.check turns the text into a digest. A submission is refused if
	// the revision has changed since the browser received the form.
	Revision string

	// serveAction and the dialog's methods set the remaining fields.
	Action, CSRF   string
	Back           string // URL of the dialog that led to this one
	IdempotencyKey string
	Destructive    bool
	Selected       string // the escaped IDs of the objects, separated by spaces; see selectList
	Impacts        []api.Impact
	Error          string

	request  *request
	commands []string           // the lines of Command, if it has a line for each object
	impact   *api.ImpactPreview // set by previewImpact
}

// Names of the form fields that every dialog has.
const (
	revisionField    = "revision"
	previewField     = "preview"
	typingField      = "typing" // in a preview, the name of the one-line field that has the focus
	shownTimeField   = "shown-time"
	impactField      = "accept-impact"
	idempotencyField = "idempotency-key"
)

// fromParam is the URL parameter that names the action whose dialog led to the current dialog.
// The Back button opens that action again, for the same objects.
const fromParam = "from"

// confirmedModules returns the modules whose impact the operator accepted, for the Confirm
// field of a request. In a dry run it returns none, so that the API lists all impacts.
func (d *dialog) confirmedModules(ctx context.Context) []string {
	if api.IsDryRun(ctx) {
		return nil
	}
	return d.request.PostForm[impactField]
}

// deniedReason returns why the operator may not use an action, or "" if they may.
func (r *request) deniedReason(a *action) string {
	// An operator may be limited to the machines that match a label selector. Check first without that
	// limit, to tell whether the operator's role or the selector forbids the action.
	unlimited := r.operator.Caller()
	unlimited.Selector = ""
	switch {
	case !a.Operation.Permits(unlimited), a.AlsoNeeds != "" && !r.may(a.AlsoNeeds):
		return "You are signed in as a " + string(r.operator.Role) + ", who may not do this."
	case !a.Operation.Permits(r.operator.Caller()):
		return "This concerns the whole fleet, and you are limited to " + r.operator.Selector + "."
	}
	return ""
}

// maxCommandBytes is the length above which a dialog omits its equivalent command. Nobody would
// paste the commands for hundreds of objects.
const maxCommandBytes = 16 << 10

// serveAction opens a dialog (GET), updates it after a field has changed (POST with
// "preview"), or submits it (POST).
func serveAction(r *request) {
	a := r.console.actions[r.PathValue("action")]
	if a == nil {
		http.NotFound(r.w, r.Request)
		return
	}
	d := &dialog{
		Title:       a.Label,
		Submit:      a.Label,
		Action:      r.URL.RequestURI(),
		CSRF:        r.csrf,
		Destructive: a.Destructive,
		request:     r,
	}
	d.IdempotencyKey = r.PostForm.Get(idempotencyField)
	if d.IdempotencyKey == "" {
		d.IdempotencyKey = rand.Text()
	}
	if from := r.console.actions[r.query(fromParam)]; from != nil {
		d.Back = r.withSelection(from.ID, "")
	}
	if err := d.build(a); err != nil {
		d.Run = nil
		d.writeForm(a, err)
		return
	}
	d.check(a)
	if !r.isSubmission() {
		d.writeForm(a, nil)
		return
	}
	if err := d.submit(); err != nil {
		d.writeForm(a, err)
		return
	}
	r.writeHTML(http.StatusOK, "dialog-done", d)
}

// isSubmission reports whether r submits a dialog, and does not just open or update it.
func (r *request) isSubmission() bool {
	return r.Method == http.MethodPost && !r.PostForm.Has(previewField)
}

// build fills in the dialog of an action.
func (d *dialog) build(a *action) error {
	if err := d.selectList(); err != nil {
		return err
	}
	// The dialog is shown even if Build fails, so the rest of it is completed in any case.
	err := a.Build(d.request, d)
	if a.Reason && (d.Run != nil || len(d.Fields) > 0) {
		d.offerReason()
	}
	if len(d.Command) > maxCommandBytes {
		d.Command = ""
	}
	return err
}

// writeForm responds with the dialog's form. If err is not nil, the form shows it.
func (d *dialog) writeForm(a *action, err error) {
	r := d.request
	status := http.StatusOK
	if err != nil {
		problem := r.console.toProblem(err)
		d.showProblem(problem)
		if r.isSubmission() {
			status = problem.Status
		}
	}
	if reason := r.deniedReason(a); reason != "" {
		d.Blocked = reason
	}
	r.writeHTML(status, "dialog", d)
}

// check sends the action's request as a dry run, if a.DryRun is set, and adds any refusal or effect on
// workloads to the dialog. It then turns d.Revision into a digest of the state that the operator is shown.
func (d *dialog) check(a *action) {
	var err error
	if a.DryRun && d.CanSubmit() {
		err = d.Run(api.WithDryRun(d.request.ctx))
		d.Impacts = api.ImpactsOf(err)
		if d.Impacts == nil && (api.IsCode(err, api.CodeConflict) || isNotFound(err)) {
			d.Blocked = sentence(d.request.console.toProblem(err).Detail)
		}
		if !isRefusal(err) {
			d.previewImpact(d.Run)
		}
	}
	if d.request.PostForm.Has(previewField) {
		d.showInvalidInput(err)
	}

	d.showImpact()
	// To give up a module's data, the operator must type the module's name.
	for _, i := range d.Impacts {
		if i.AbandonsData {
			d.namedConfirmation("abandon-"+i.Module, api.ImpactKind(i.Module)+"'s name", i.Module)
		}
	}

	// A harmful action may run only if everything that the dialog displayed is still true, so that
	// content becomes part of the revision. It is plain data, which json.Marshal always accepts.
	if d.Destructive || len(d.Impacts) > 0 {
		displayed, _ := json.Marshal([]any{d.Subject, d.Details, d.Consequences, d.Impacts})
		d.Revision += string(displayed)
	}
	d.Revision = shortDigest(d.Revision)
}

// showInvalidInput shows the errors that the dialog and its dry run found in the input, before the
// operator submits it. Confirmations, empty fields and the field with the focus are not marked,
// because the operator has not finished them.
func (d *dialog) showInvalidInput(dryRunErr error) {
	typing := d.request.PostForm.Get(typingField)
	mayMark := func(f *field) bool {
		isFinished := f.Name != typing && strings.TrimSpace(f.Value) != ""
		return isFinished && f.Kind != "confirmation" && f.Error == ""
	}
	complete := typing == ""
	for _, f := range d.Fields {
		if f.invalid != "" && mayMark(f) {
			f.Error = sentence(f.invalid)
		}
		complete = complete && f.invalid == ""
	}
	if !api.IsCode(dryRunErr, api.CodeInvalid) {
		return
	}
	problem := d.request.console.toProblem(dryRunErr)
	// Show the API's whole refusal only if no field is being typed in or is already known to be invalid.
	if complete {
		d.showProblem(problem)
		return
	}
	for _, e := range problem.Errors {
		if f := d.fieldOf(e); f != nil && mayMark(f) {
			f.Error = sentence(e.Message)
		}
	}
}

// fieldOf returns the field that an error of the API is about, or nil.
func (d *dialog) fieldOf(e api.FieldError) *field {
	// The API names fields as in "body.networks[0].prefix".
	name, _, _ := strings.Cut(strings.TrimPrefix(e.Field, "body."), "[")
	if i := slices.IndexFunc(d.Fields, func(f *field) bool { return f.Name == name }); i >= 0 {
		return d.Fields[i]
	}
	return nil
}

// submit runs the action if the input is valid, and the state that the dialog showed to the operator
// has not changed since.
func (d *dialog) submit() error {
	invalid := api.Problemf(api.CodeInvalid, "the request is not valid")
	for _, f := range d.Fields {
		if f.invalid != "" {
			invalid.Errors = append(invalid.Errors, api.FieldError{Field: f.Name, Message: f.invalid})
		}
	}
	switch {
	case len(invalid.Errors) > 0:
		return invalid
	case !d.CanSubmit():
		return errBlocked
	}
	if err := d.checkInitialValues(); err != nil {
		return err
	}
	if d.Revision != d.request.PostForm.Get(revisionField) {
		return api.Problemf(api.CodeConflict, "nothing was changed, because the details are no longer those that you saw; "+
			"review them and submit again")
	}
	return d.Run(api.WithIdempotencyKey(d.request.ctx, d.IdempotencyKey))
}

// checkInitialValues refuses to overwrite a value that someone else changed after the dialog opened.
// It also updates the field's initial value, so that a second submission succeeds. d.Revision
// cannot detect the other person's change, because every update of the open dialog sends the browser a
// new revision, but leaves the old values in the fields.
func (d *dialog) checkInitialValues() error {
	stale := api.Problemf(api.CodeConflict, "a value has changed")
	for _, f := range d.Fields {
		if f.Initial != f.current {
			f.Initial = f.current
			stale.Errors = append(stale.Errors, api.FieldError{
				Field: f.Name,
				Message: "nothing was saved, because this was changed elsewhere after the dialog opened; " +
					"reopen the dialog to see the new value, or submit again to overwrite it",
			})
		}
	}
	if len(stale.Errors) == 0 {
		return nil
	}
	return stale
}

// errBlocked refuses the submission of a blocked dialog. It needs no message, because the dialog
// already shows the reason.
var errBlocked = api.Problemf(api.CodeConflict, "")

// showProblem marks invalid fields, and shows the rest of a problem above the buttons.
func (d *dialog) showProblem(p *api.Problem) {
	if len(p.Impacts) > 0 {
		d.Impacts = p.Impacts
		d.Error = "Nothing was changed. Accept each impact to continue."
		return
	}
	var messages []string
	if len(p.Errors) == 0 && !errors.Is(p, errBlocked) {
		messages = append(messages, sentence(p.Detail))
	}
	for _, e := range p.Errors {
		if f := d.fieldOf(e); f != nil {
			f.Error = sentence(e.Message)
		} else {
			messages = append(messages, sentence(e.Field+": "+e.Message))
		}
	}
	d.Error = strings.Join(messages, " ")
}

// FieldsOf returns the fields of one section of the dialog: basic, advanced or confirmation.
func (d *dialog) FieldsOf(section string) (fields []*field) {
	for _, f := range d.Fields {
		fieldSection := "basic"
		if f.Kind == "confirmation" {
			fieldSection = "confirmation"
		} else if f.Advanced {
			fieldSection = "advanced"
		}
		if fieldSection == section {
			fields = append(fields, f)
		}
	}
	return fields
}

// CanSubmit reports whether the submit button is enabled.
func (d *dialog) CanSubmit() bool { return d.Blocked == "" && d.Run != nil }

// errorOf returns the error of an API call, and discards its other result.
func errorOf[T any](_ T, err error) error { return err }
