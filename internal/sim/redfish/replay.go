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

// A Recording holds the bodies with which a real BMC answered GET requests, by their path in
// lower case and without a trailing slash. HPE's links vary in both.
type Recording map[string]json.RawMessage

func recordingKey(path string) string { return strings.ToLower(strings.TrimSuffix(path, "/")) }

// LoadRecording reads a JSON object from paths to bodies. It is compressed if its name ends in .gz.
func LoadRecording(file string) (Recording, error) {
	f, err := os.Open(file)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	var from io.Reader = f
	if strings.HasSuffix(file, ".gz") {
		from, err = gzip.NewReader(f)
	}
	var bodies map[string]json.RawMessage
	if err == nil {
		err = json.NewDecoder(from).Decode(&bodies)
	}
	if err != nil {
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
	json.Unmarshal(r[recordingKey(path)], &doc)
	return doc
}

// at returns the value below doc that the names lead to, or the zero value.
func at[T any](doc any, names ...string) T {
	for _, name := range names {
		parent, _ := doc.(object)
		doc = parent[name]
	}
	value, _ := doc.(T)
	return value
}

func texts(list []any) (all []string) {
	for _, value := range list {
		all = append(all, at[string](value))
	}
	return all
}

// A RecordedSystem is a system of a Recording that can be switched.
type RecordedSystem struct {
	Path, UUID, Serial string
	// ResetTypes and BootTargets are what it advertises. If the list of reset types was not recorded, it
	// is that of a plain BMC.
	ResetTypes, BootTargets []string

	resetPath, settingsPath string
}

// Systems returns the systems that can be switched.
func (r Recording) Systems() (all []RecordedSystem) {
	for _, member := range at[[]any](r.get(systemsPath), "Members") {
		if s := r.system(at[string](member, "@odata.id")); s.resetPath != "" {
			all = append(all, s)
		}
	}
	return all
}

const allowable = "@Redfish.AllowableValues"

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

func (s *Server) replayDocument(path string, expand bool) object {
	doc := s.config.Recording.get(path)
	delete(doc, "Members@odata.nextLink") // the pages of a list were recorded as one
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

// replayChange simulates a write, since no answers to writes were recorded. It must name
// properties that the resource has, and values that it allows.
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
	isOwn := key == recordingKey(system.Path) || key == recordingKey(system.settingsPath)
	if isOwn && at[string](doc, "Boot", "BootSourceOverrideEnabled") == "Once" {
		s.state.NextBoot = at[string](doc, "Boot", "BootSourceOverrideTarget")
		s.state.BootMode = at[string](doc, "Boot", "BootSourceOverrideMode")
	}
	return nil
}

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
