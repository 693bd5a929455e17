package module

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"unicode"

	"muster.internal/api/resource"
	"muster.internal/api/strictjson"
)

// MaxBytes is the maximum size of a module's text, and of the files that a module directory adds.
const MaxBytes = 4 << 20

// Parse decodes and validates a module written in JSON or YAML. source names the text in errors,
// and is usually a file name. The error is a *resource.DocumentError.
func Parse(source string, text []byte) (Module, error) {
	m, err := ParseDraft(source, text)
	if err != nil {
		return Module{}, err
	}
	if m.Version == 0 { // Validate reports the missing version
		return Module{}, resource.Locate(source, text, m.Validate())
	}
	return m, nil
}

// maxVersion leaves room to increment the version without overflow.
const maxVersion = 1_000_000_000_000

// ParseDraft is like Parse but allows the version to be omitted. The control plane then
// assigns the next version number.
func ParseDraft(source string, text []byte) (Module, error) { return ParseDirectory(source, text, nil) }

// ParseDirectory is like ParseDraft for the main file of a module directory (see DirectoryFile). Unless
// readFile is nil, each source and template_source field is replaced with the content of the file that
// the field names.
func ParseDirectory(source string, text []byte, readFile SourceReader) (Module, error) {
	return ParseWith(source, text, func(converted []byte) (Module, []resource.FieldError) { return Decode(converted, readFile) })
}

// ParseWith is like ParseDraft, but calls the given function instead of Decode to decode and
// validate the module, once the text has been converted to JSON.
func ParseWith(source string, text []byte, decode func([]byte) (Module, []resource.FieldError)) (Module, error) {
	converted, err := toJSON(text)
	if err != nil {
		return Module{}, resource.Locate(source, text, []resource.FieldError{resource.ReadError(err)})
	}
	m, errs := decode(converted)
	if len(errs) > 0 {
		return Module{}, resource.Locate(source, text, errs)
	}
	return m, nil
}

// toJSON converts a module from YAML to JSON, and fails if the text exceeds MaxBytes.
func toJSON(text []byte) ([]byte, error) {
	if len(text) > MaxBytes {
		return nil, fmt.Errorf("module is larger than %d MiB", MaxBytes>>20)
	}
	return resource.ToJSON(text)
}

// Decode decodes and validates a module written in JSON, which may omit its version. It uses readFile as
// ParseDirectory does. It returns as much of the module as it could decode, and errors that have no line
// numbers.
func Decode(text []byte, readFile SourceReader) (m Module, errs []resource.FieldError) {
	errs, complete := resource.Decode(text, &m)
	if !complete {
		return m, errs
	}
	if readFile != nil {
		errs = resource.Combine(errs, m.inlineSources(readFile))
	}
	numbered := m // a draft may omit its version, which Validate would reject
	numbered.Version = cmp.Or(m.Version, 1)
	return m, resource.Combine(errs, numbered.Validate())
}

// reservedNames cannot name a module, because template variables begin with them.
var reservedNames = []string{Peers, Fleet, Admitted, "placement", "node"}

// Validate returns every validation error in m. The errors have no line numbers.
func (m *Module) Validate() (errs []resource.FieldError) {
	report := func(field, format string, args ...any) {
		errs = append(errs, resource.FieldError{Field: field, Message: fmt.Sprintf(format, args...)})
	}
	if !IsName(m.Name) {
		report("module", "invalid name %q: use at most 40 lowercase letters, digits and hyphens, starting with a letter", m.Name)
	} else if slices.Contains(reservedNames, m.Name) {
		report("module", "%q is reserved for template variables", m.Name)
	}
	if m.Version < 1 {
		report("version", "invalid version %d: versions start at 1; omit it to get the next one", m.Version)
	} else if m.Version > maxVersion {
		report("version", "must be at most %d", int64(maxVersion))
	}
	if m.Shipped != "" {
		report("shipped", "works only in a file for muster module add or muster apply")
	}
	m.checkPlace(report)
	m.checkOnDrain(report)
	m.checkMoves(report)
	m.checkGuest(report)
	m.checkRollout(report)
	m.checkSettings(report)
	for name, accepted := range m.Needs {
		if !slices.Contains(NeedNames, name) {
			report("needs."+name, "unknown profile field; valid fields are %s", strings.Join(NeedNames, ", "))
		} else if len(accepted) == 0 || slices.Contains(accepted, "") {
			report("needs."+name, "must be a value, a list of values, or %s", Any)
		}
	}
	m.checkRequests(report)
	m.checkPorts(report)
	m.checkListens(report)
	m.checkDNS(report)
	m.checkOverlay(report)
	m.checkDatabase(report)
	m.checkHealth(report)
	m.checkHooks(report)
	m.checkCommands(report)
	for i, name := range m.After {
		if !IsName(name) || name == m.Name || slices.Index(m.After, name) < i {
			report("after", "%q must be the name of another module, listed once", name)
		}
	}
	for i, name := range m.GenerateSecrets {
		if !slices.Contains(m.Secrets(), name) || slices.Index(m.GenerateSecrets, name) < i {
			report("generate_secrets", "%.64q must be listed once, and be used in a secret file's template as {{ secret_NAME }}", name)
		}
	}
	for i, list := range m.ResourceLists() {
		errs = append(errs, m.checkResources(ResourceListFields[i], list)...)
	}
	m.checkNotRedacted(report)
	if len(errs) > 0 || !m.Place.EachDisk {
		return errs
	}
	// This check comes last, because it lists the module's ports, which must be valid for that.
	if conflict := m.selfConflict(); conflict != "" {
		report("place", "two disks on one node would both use %s; include {{ disk.id }} in its name, or declare ports", conflict)
	}
	return errs
}

// A reportFunc reports a validation error in the field with the given path, such as "place.spread".
type reportFunc func(field, format string, args ...any)

// IsName reports whether s can name a module: it is a short DNS label that starts with a letter.
func IsName(s string) bool { return IsDNSLabel(s) && len(s) <= 40 && unicode.IsLetter(rune(s[0])) }

func (m *Module) checkRequests(report reportFunc) {
	check := func(field string, value int64) {
		if value < 0 || value > 1<<40 {
			report("asks."+field, "%d must be from 0 to 2^40", value)
		}
	}
	check("cpu_millis", m.Requests.CPUMillis)
	check("memory_mib", m.Requests.MemoryMiB)
	check("disk_mib", m.Requests.DiskMiB)
	check("durable_mib", m.Requests.DurableMiB)
	check("transient_mib", m.Requests.TransientMiB)
}

func (m *Module) checkPlace(report reportFunc) {
	r := m.Place
	rules := 0
	for _, isSet := range []bool{r.EachNode, r.EachDisk, r.Replicas != 0, len(r.Pinned) > 0} {
		if isSet {
			rules++
		}
	}
	switch {
	case rules == 0: // a module with replicas: 0 ends up here too
		report("place", "asks for no placements; set replicas to at least 1, or use each_node, each_disk or pinned (to stop a module, use muster module rm)")
	case rules > 1:
		report("place", "must have exactly one of each_node, each_disk, replicas and pinned, but has %d", rules)
	case r.Replicas < 0 || r.Replicas > 100_000:
		report("place.replicas", "%d must be from 1 to 100,000", r.Replicas)
	case m.Base && !r.EachNode:
		report("base", "a base module must use each_node")
	case r.Spread != "" && r.Replicas == 0:
		report("place.spread", "only replicas can be spread")
	case r.Minimum != nil:
		m.checkMinimum(*r.Minimum, report)
	}
	if r.ControlPlane {
		keepsOneRunning := r.Replicas >= 2 && m.Minimum() >= 1
		if !keepsOneRunning || m.IsExclusive() {
			report("place.control_plane", "one replica must always run, and start without the control plane; "+
				"use at least 2 replicas, a minimum of at least 1, and neither moves: restart nor live")
		}
	}
	for i, id := range r.Pinned {
		if id == "" || slices.Index(r.Pinned, id) < i {
			report("place.pinned", "%q must be a node ID, listed once", id)
		}
	}
	r.Where.check("place.where", report)
	r.WhereDisk.check("place.where_disk", report)
	usesDisk := r.EachDisk || m.Requests.DurableMiB != 0 || m.Requests.TransientMiB != 0
	if !r.WhereDisk.IsZero() && !usesDisk {
		report("place.where_disk", "the module uses no disk")
	}
	if r.EachDisk && m.Requests.TransientMiB > 0 {
		report("asks.transient_mib", "an each_disk module cannot request a second disk")
	}
}

func (m *Module) checkMinimum(minimum int, report reportFunc) {
	switch copies := m.Copies(); {
	case minimum < 0:
		report("place.minimum", "must not be negative")
	case copies == 0: // with each_node or each_disk, the number of placements depends on the fleet
	case minimum > copies:
		report("place.minimum", "%d is more than the %d placements", minimum, copies)
	case minimum == copies && !m.Surges():
		report("place.minimum", "keeping all %d available would block every move and update; lower the minimum or set moves: surge", copies)
	}
}

func (m *Module) checkOnDrain(report reportFunc) {
	switch {
	case m.OnDrain == "":
	case m.OnDrain != DrainKeep && m.OnDrain != DrainStop:
		report("on_drain", "must be keep or stop, not %q", m.OnDrain)
	case !m.Place.EachNode:
		report("on_drain", "requires each_node; a drain moves or stops every other placement")
	case m.OnDrain == DrainStop && (m.Base || m.Overlay != nil):
		report("on_drain", "a base or overlay module keeps running on a drained node; remove on_drain")
	}
}

func (m *Module) checkMoves(report reportFunc) {
	switch {
	case m.Moves != "" && !slices.Contains(Movements, m.Moves):
		report("moves", "must be restart, surge or live, not %q", m.Moves)
	case m.Moves == Surge && m.Copies() == 0:
		report("moves", "surge requires replicas or pinned; each_node and each_disk placements do not move")
	case m.Moves == Live && m.Place.Replicas == 0:
		report("moves", "live requires replicas")
	case m.Moves == Live && !m.HasMoveResources() && m.Guest() == nil:
		report("hand_over", "leaving and arriving are required for moves: live")
	case m.Moves != Live && m.HasMoveResources():
		report("hand_over", "leaving and arriving are allowed only with moves: live")
	}
}

// checkSettings validates m.Confirm and m.Values by the rules for the same fields of a declaration.
func (m *Module) checkSettings(report reportFunc) {
	if m.Confirm == "" && len(m.Values) == 0 {
		return
	}
	for _, e := range checkDeclaration(resource.Declaration{Confirm: m.Confirm, Values: m.Values, Resources: []resource.Resource{}}) {
		report(e.Field, "%s", e.Message)
	}
}

// checkDeclaration returns the errors that an agent would find in d.
func checkDeclaration(d resource.Declaration) []resource.FieldError {
	text, err := json.Marshal(d)
	if err != nil {
		return []resource.FieldError{{Message: err.Error()}}
	}
	_, err = resource.ParseRemote("", text)
	if invalid, ok := errors.AsType[*resource.DocumentError](err); ok {
		return invalid.Errors
	}
	return nil
}

func (m *Module) checkPorts(report reportFunc) {
	if r := m.Ports; r != nil && (!r.isValid() || r.To-r.From >= 1000) {
		report("ports", "must be an ascending range of at most 1000 ports between 1 and 65535")
	}
}

func (m *Module) checkDatabase(report reportFunc) {
	switch d := m.Database; {
	case d == nil:
	case d.Port < 1 || d.Port > 65535:
		report("database.port", "%d must be from 1 to 65535; PostgreSQL usually listens on 5432", d.Port)
	case m.Place.EachDisk:
		report("database", "two disks on one node would share the port; use replicas, pinned or each_node")
	}
}

func (m *Module) checkHealth(report reportFunc) {
	if h := m.Health; h.ProbesPort() {
		port := h.Port
		if port == 0 && m.Ports != nil {
			port = m.Ports.From
		}
		resource.ValidateProbe(port, h.Path, h.CaughtUp, func(field, format string, args ...any) {
			report("health."+field, format, args...)
		})
	}
}

func (m *Module) checkHooks(report reportFunc) {
	for i, h := range m.OnExpunge {
		switch field := fmt.Sprintf("on_expunge[%d]", i); {
		case (h.Webhook == "") == (h.Event == ""):
			report(field, "must have exactly one of webhook and event")
		case h.Webhook != "" && !isWebhook(h.Webhook):
			report(field, "%q is not an http or https URL", h.Webhook)
		case h.Event != "" && !IsName(strings.ReplaceAll(h.Event, "_", "-")):
			report(field, "invalid event name %q", h.Event)
		}
	}
}

// isWebhook reports whether text is an http or https URL with a host.
func isWebhook(text string) bool {
	scheme, rest, _ := strings.Cut(text, "://")
	if scheme != "http" && scheme != "https" {
		return false
	}
	host, _, _ := strings.Cut(rest, "/")
	isSpaceOrControl := func(r rune) bool { return r <= ' ' || r == 0x7f }
	return host != "" && !strings.ContainsFunc(text, isSpaceOrControl)
}

// ResourceListFields has the path in a module file of each list that ResourceLists returns.
var ResourceListFields = []string{"resources", "hand_over.leaving", "hand_over.arriving"}

// checkResources renders a list of resources for a sample placement, and validates the result as
// an agent would. field is the path of the list, such as "hand_over.leaving".
func (m *Module) checkResources(field string, list []resource.Resource) (errs []resource.FieldError) {
	if len(list) == 0 {
		return []resource.FieldError{{Field: field, Message: "must name at least one resource"}}
	}
	values, samples := m.sampleValues("sample-1", "1"), m.withSampleLabels(list)
	for k := range list {
		report := func(subfield, format string, args ...any) {
			errs = append(errs, resourceError(field, list, k, subfield, fmt.Sprintf(format, args...)))
		}
		checkAllowed(&list[k], values, report)
		filled, err := Fill(samples[k:k+1], values)
		if err != nil {
			replaceUnfillable(&samples[k], values, report)
			filled, _ = Fill(samples[k:k+1], values) // the fields that failed have been replaced
		}
		samples[k] = filled[0]
		if samples[k].HasURLUser() {
			report("", "the URL contains credentials, which would be visible in stored blueprints; "+
				"declare this download on the node instead, with muster machine config set")
		}
	}
	invalid := checkDeclaration(resource.Declaration{Resources: samples})
	for i, e := range invalid {
		invalid[i].Field = field + strings.TrimPrefix(e.Field, "resources")
	}
	return resource.Combine(errs, invalid)
}

// resourceError returns an error about list[k]. field is the path of the list, and subfield is a
// path within the resource, or "" for the whole resource.
func resourceError(field string, list []resource.Resource, k int, subfield, message string) resource.FieldError {
	return resource.FieldError{
		Field:   strictjson.Join(fmt.Sprintf("%s[%d]", field, k), subfield),
		Message: message,
		Ref:     list[k].Ref(),
	}
}

var availableVariables = strings.Join(placementNames, ", ") + ", node.labels.KEY, values.NAME for each name in values, " +
	"and .addresses, .endpoints, .hosts and .names of peers, fleet, and module.NAME for each module in after"

// checkAllowed reports an error if r is valid in a node's declaration, but not in a module.
func checkAllowed(r *resource.Resource, values Value, report reportFunc) {
	switch name := variableInContent(r, values); {
	case r.IsPoolMembership():
		report("", "modules cannot change a node's pool; see muster disk --help")
	case r.Action != nil:
		report("", "modules cannot contain actions, because agents reject them from the control plane")
	case r.File != nil && r.File.Source+r.File.TemplateSource != "":
		report("", "source and template_source work only in a directory with a %s; add that directory with the CLI, or use content or template", DirectoryFile)
	case name != "":
		report("file.content", "is written verbatim, including {{ %s }}; use template instead (where {{ \"{{\" }} writes literal braces)", name)
	}
}

// replaceUnfillable reports an error for each field of r whose variables cannot be filled in. It
// replaces the text of those fields with made-up values, so that the rest of r can be validated.
func replaceUnfillable(r *resource.Resource, values Value, report reportFunc) {
	r.EachText(func(field string, text *string) {
		if _, err := fillText(*text, values, field == "template"); err != nil {
			*text = cmp.Or(labelSamples[field], "1")
			if field != "after" {
				field = string(r.Kind()) + "." + field
			}
			report(field, "%v; available: %s", err, availableVariables)
		}
	})
}

// labelSamples maps the names of resource fields to valid made-up values. When a module is
// validated, "1" stands in for every node label, but "1" would be invalid in these fields.
var labelSamples = map[string]string{"url": "https://example.net/sample", "sha256": strings.Repeat("0", 64), "mode": "0644"}

// withSampleLabels returns copies of the resources in which fields that start with a node label,
// such as {{ node.labels.mirror }}, hold a value from labelSamples instead. A network resource
// gets made-up addresses. The real values are validated later, for each node.
func (m *Module) withSampleLabels(list []resource.Resource) []resource.Resource {
	out := make([]resource.Resource, len(list))
	for i := range list {
		out[i] = list[i].Clone()
		if n := out[i].Network; n != nil {
			useNetworkSamples(n, m.sampleValues("sample-1", "1"))
		}
		out[i].EachText(func(field string, text *string) {
			rest, isVariable := strings.CutPrefix(*text, "{{")
			startsWithLabel := isVariable && strings.HasPrefix(strings.TrimSpace(rest), LabelPrefix)
			if labelSamples[field] == "" || !startsWithLabel {
				return
			}
			// A text with a syntax error stays, so that the caller reports the error.
			anyVariable := func(string) (string, bool) { return "", true }
			if _, err := fillText(*text, anyVariable, false); err == nil {
				*text = labelSamples[field]
			}
		})
	}
	return out
}

// variableInContent returns a known template variable that appears in the verbatim content of a
// file, or "". The author of such a file probably meant to write template instead of content.
func variableInContent(r *resource.Resource, value Value) string {
	if r.File == nil {
		return ""
	}
	for _, part := range strings.Split(r.File.Content, "{{")[1:] {
		inside, _, closed := strings.Cut(part, "}}")
		name := strings.TrimSpace(inside)
		if _, known := value(name); closed && known {
			return name
		}
	}
	return ""
}

// sampleValues returns made-up values for the template variables that m may use. They describe a
// placement with the given name and number, which is "1" or "2". A variable differs between
// placements "1" and "2" wherever it would differ between two real placements on one node.
func (m *Module) sampleValues(placementName, number string) Value {
	return func(name string) (string, bool) {
		group, field, isList := SplitListName(name)
		switch {
		case name == DNSDomainVariable, name == DNSZoneVariable:
			return "name", m.DNS != nil
		case name == OverlayAddressVariable, name == OverlayNetworkVariable, name == OverlayPortVariable, name == OverlayPeersVariable:
			return "1", m.Overlay != nil
		case strings.HasPrefix(name, LabelPrefix):
			return "1", name != LabelPrefix
		case strings.HasPrefix(name, ValuePrefix):
			v, ok := m.Values[strings.TrimPrefix(name, ValuePrefix)]
			return v, ok
		case isList && !m.mayListGroup(name, group):
			return "", false
		case isList && field == "endpoints":
			return "192.0.2.1:1", true
		case isList && field == "addresses":
			return "192.0.2.1", true
		case isList:
			return "name", true
		case strings.HasPrefix(name, "node."), name == "placement.first", name == "placement.module", name == "placement.version":
			return "1", slices.Contains(placementNames, name) // equal for two placements on one node
		}
		value := placementName
		switch name {
		case "placement.port":
			if m.Ports == nil {
				return "", false
			}
			value = strconv.Itoa(m.Ports.From + int(number[0]-'1')) // the range's first or second port
		case "placement.number":
			value = number
		case "disk.id", "transient.id":
			value = "00000000-0000-4000-8000-00000000000" + number
		case "disk.identity", "transient.identity":
			value = "wwn " + number
		}
		return value, slices.Contains(placementNames, name)
	}
}

// mayListGroup reports whether m may use the given template variable, which lists a group of
// placements, as peers.addresses and module.db.addresses do. The argument group is the part of the
// variable's name that SplitListName returns as the group, such as "peers" or "db".
func (m *Module) mayListGroup(variable, group string) bool {
	if strings.HasPrefix(variable, "module.") {
		return group == m.Name || slices.Contains(m.After, group)
	}
	return group == Peers || group == Fleet || group == Admitted
}

// SameResource reports whether two resources are identical, apart from Stopped and Exclusive, which
// the control plane sets.
func SameResource(a, b *resource.Resource) bool {
	other := *b
	other.Stopped, other.Exclusive = a.Stopped, a.Exclusive
	return equalAsJSON(a, &other)
}

// Equal reports whether two modules are identical.
func (m *Module) Equal(o *Module) bool {
	if m == o {
		return true
	}
	// Only the placement rule of a version can change, in a rollback. So two shallow copies of the same
	// version differ in nothing else. This shortcut avoids encoding both as JSON.
	sharesResources := len(m.Resources) > 0 && len(m.Resources) == len(o.Resources) && &m.Resources[0] == &o.Resources[0]
	if sharesResources && m.Name == o.Name && m.Version == o.Version {
		return equalAsJSON(m.Place, o.Place)
	}
	return equalAsJSON(m, o)
}

// equalAsJSON reports whether a and b can be encoded as JSON, and have the same encoding.
func equalAsJSON(a, b any) bool {
	x, errX := json.Marshal(a)
	y, errY := json.Marshal(b)
	return errX == nil && errY == nil && bytes.Equal(x, y)
}
