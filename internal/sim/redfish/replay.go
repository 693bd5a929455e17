package redfish

import (
	"compress/gzip"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"slices"
	"strings"
)

// A Recording holds the bodies with which a real BMC answered GET requests. The keys are the paths in
// lower case and without a trailing slash, because HPE's BMCs link to the same resource in several
// spellings.
type Recording map[string]json.RawMessage

func recordingKey(path string) string { return strings.ToLower(strings.TrimSuffix(path, "/")) }

// LoadRecording reads a file with a JSON object that maps paths to bodies. A file whose name ends in
// .gz is decompressed.
func LoadRecording(file string) (Recording, error) {
	f, err := os.Open(file)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	var from io.Reader = f
	if strings.HasSuffix(file, ".gz") {
		if from, err = gzip.NewReader(f); err != nil {
			return nil, fmt.Errorf("cannot read the recording %s: %w", file, err)
		}
	}
	var bodies map[string]json.RawMessage
	if err := json.NewDecoder(from).Decode(&bodies); err != nil {
		return nil, fmt.Errorf("cannot read the recording %s: %w", file, err)
	}
	r := Recording{}
	for path, body := range bodies {
		r[recordingKey(path)] = body
	}
	return r, nil
}

// get returns a copy of the resource at path, or nil.
func (r Recording) get(path string) (doc object) {
	json.Unmarshal(r[recordingKey(path)], &doc) // fails for a path that was not recorded, which leaves doc nil
	return doc
}

// at follows a path of property names through a decoded JSON document, and returns the value at its end.
// It returns the zero value if a property is missing or the value is not a T.
func at[T any](doc any, names ...string) T {
	for _, name := range names {
		parent, _ := doc.(object)
		doc = parent[name]
	}
	value, _ := doc.(T)
	return value
}

// texts converts a decoded JSON array to strings. An element of another type becomes "".
func texts(list []any) (all []string) {
	for _, value := range list {
		all = append(all, at[string](value))
	}
	return all
}

// A RecordedSystem is a computer system in a Recording whose power can be switched.
type RecordedSystem struct {
	Path, UUID, Serial string
	// ResetTypes and BootTargets are the values that the system advertises. If no reset types were
	// recorded, ResetTypes holds those of a BMC without quirks.
	ResetTypes, BootTargets []string

	resetPath, settingsPath string
}

// Systems returns the recorded ComputerSystem resources that have a reset action.
func (r Recording) Systems() (all []RecordedSystem) {
	for _, member := range at[[]any](r.get(systemsPath), "Members") {
		if s := r.system(at[string](member, "@odata.id")); s.resetPath != "" {
			all = append(all, s)
		}
	}
	return all
}

const allowable = "@Redfish.AllowableValues"

// system describes the recorded ComputerSystem resource at path. Vendors list the reset types either
// in the reset action or in that action's ActionInfo resource. They list the boot targets either in
// the ComputerSystem or in its resource for pending settings.
func (r Recording) system(path string) RecordedSystem {
	doc := r.get(path)
	reset := at[object](doc, "Actions", "#ComputerSystem.Reset")
	s := RecordedSystem{
		Path: path, UUID: at[string](doc, "UUID"), Serial: at[string](doc, "SerialNumber"),
		ResetTypes: texts(at[[]any](reset, "ResetType"+allowable)), resetPath: at[string](reset, "target"),
		settingsPath: at[string](doc, "@Redfish.Settings", "SettingsObject", "@odata.id"),
	}
	for _, p := range at[[]any](r.get(at[string](reset, "@Redfish.ActionInfo")), "Parameters") {
		if s.ResetTypes == nil && at[string](p, "Name") == "ResetType" {
			s.ResetTypes = texts(at[[]any](p, "AllowableValues"))
		}
	}
	if s.ResetTypes == nil {
		s.ResetTypes = plainResetTypes
	}
	for _, place := range []object{doc, r.get(s.settingsPath)} {
		s.BootTargets = append(s.BootTargets, texts(at[[]any](place, "Boot", "BootSourceOverrideTarget"+allowable))...)
	}
	return s
}

// replayDocument returns the recorded resource at path with the machine's current power state, or nil.
// If expand is set, the links in a collection are replaced with the members themselves.
func (s *Server) replayDocument(path string, expand bool) object {
	doc := s.config.Recording.get(path)
	delete(doc, "Members@odata.nextLink") // the recording has all pages of a collection in one document
	if members := at[[]any](doc, "Members"); expand {
		for i, m := range members {
			if member := s.config.Recording.get(at[string](m, "@odata.id")); member != nil {
				member["@odata.id"] = at[string](m, "@odata.id")
				members[i] = member
			}
		}
	}
	if doc != nil && recordingKey(path) == recordingKey(s.config.System) {
		doc["PowerState"] = s.powerState()
	}
	return doc
}

// replayChange simulates a reset or a PATCH, because a recording has no answers to writes. A PATCH
// may only set properties that the recorded resource has, to values that the resource allows. The
// result is nil on success.
func (s *Server) replayChange(method, path string, body request) *Answer {
	recording, key := s.config.Recording, recordingKey(path)
	system := recording.system(s.config.System)
	if method == http.MethodPost && key == recordingKey(system.resetPath) {
		return s.reset(body.ResetType, system.ResetTypes)
	}
	doc := recording.get(path)
	if method != http.MethodPatch || doc == nil {
		return refuse(http.StatusMethodNotAllowed, "OperationNotAllowed")
	}
	var change object
	json.Unmarshal(body.raw, &change)
	if refused := merge(doc, change); refused != nil {
		return refused
	}
	recording[key], _ = json.Marshal(doc)
	changesSystem := key == recordingKey(system.Path) || key == recordingKey(system.settingsPath)
	if changesSystem && at[string](doc, "Boot", "BootSourceOverrideEnabled") == "Once" {
		s.state.NextBoot = at[string](doc, "Boot", "BootSourceOverrideTarget")
		s.state.BootMode = at[string](doc, "Boot", "BootSourceOverrideMode")
	}
	return nil
}

// merge applies the body of a PATCH to a resource, recursively. It returns a refusal for an unknown
// property or a value that is not allowed, and otherwise nil.
func merge(into, change object) *Answer {
	for name, value := range change {
		old, exists := into[name]
		allowed := texts(at[[]any](into, name+allowable))
		inner, isObject := value.(object)
		switch {
		case !exists:
			return refuse(http.StatusBadRequest, "PropertyUnknown")
		case allowed != nil && !slices.Contains(allowed, at[string](value)):
			return refuse(http.StatusBadRequest, "PropertyValueNotInList")
		case !isObject:
			into[name] = value
		default:
			if refused := merge(at[object](old), inner); refused != nil {
				return refused
			}
		}
	}
	return nil
}
