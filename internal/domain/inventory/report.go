package inventory

import (
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"strings"

	"muster.internal/api"
	"muster.internal/api/strictjson"
)

// maxReportValues limits the number of JSON values in a machine's report, and thus the memory needed to
// decode it.
const maxReportValues = 100_000

// DecodeReport decodes a machine's JSON report into its last argument, which must be a pointer. A value
// of the wrong type or range is left zero, with a warning. The argument field, which may be empty, is the
// prefix of the JSON paths in the warnings. DecodeReport fails only if the report exceeds a size limit, is
// not valid JSON, or has the wrong type as a whole, such as a list instead of an object.
func DecodeReport(data []byte, field string, into any) ([]api.InventoryWarning, error) {
	data = EscapeControls(data)
	// First check the syntax and the size. That check collects its own warnings, such as for repeated keys.
	var w, repeats warnings
	o := repeats.lenientOptions(field)
	o.MaxDepth, o.MaxValues = 2*maxDepth, maxReportValues
	switch e, failed := errors.AsType[*strictjson.Error](o.Check(data)); {
	case !failed:
	case e.Flaw == strictjson.OverLimit:
		return nil, errors.New(e.Message)
	default:
		return nil, fmt.Errorf("is not valid JSON: %s", e.Message)
	}
	if v := reflect.ValueOf(into).Elem(); !w.decodeValue(data, field, v) {
		return nil, fmt.Errorf("must be %s", describeType(v.Type()))
	}
	return MergeWarnings(w.list, repeats.list), nil
}

// decodeField is like decodeValue, but warns if nothing could be decoded.
func (w *warnings) decodeField(data []byte, field string, v reflect.Value) {
	if !w.decodeValue(data, field, v) {
		w.add(field, "is not %s; it was ignored", describeType(v.Type()))
	}
}

// decodeValue decodes data into v. If that fails, it decodes the elements or fields of v one by one, and
// warns about each that it must skip. field is the path of v. It returns false if data has the wrong
// type altogether.
func (w *warnings) decodeValue(data []byte, field string, v reflect.Value) bool {
	if json.Unmarshal(data, v.Addr().Interface()) == nil {
		return true
	}
	v.SetZero()
	var members map[string]json.RawMessage
	var elements []json.RawMessage
	switch kind := v.Kind(); {
	case kind == reflect.Pointer:
		v.Set(reflect.New(v.Type().Elem()))
		return w.decodeValue(data, field, v.Elem())
	case kind == reflect.Slice && json.Unmarshal(data, &elements) == nil:
		for i, e := range elements {
			element := reflect.New(v.Type().Elem()).Elem()
			at := fmt.Sprintf("%s[%d]", field, i)
			if w.decodeValue(e, at, element) {
				v.Set(reflect.Append(v, element))
			} else {
				w.add(at, "is not %s; it was ignored", describeType(element.Type()))
			}
		}
		return true
	case kind == reflect.Struct && json.Unmarshal(data, &members) == nil:
		w.decodeMembers(members, field, v)
		return true
	}
	return false
}

// decodeMembers decodes the members of a JSON object into the fields of the struct v, one by one. If a
// disk's contents or a machine's unmanaged workloads decode only partly, it also clears other fields,
// so that nothing is erased on the basis of the incomplete list.
func (w *warnings) decodeMembers(members map[string]json.RawMessage, field string, v reflect.Value) {
	damaged := map[string]bool{}
	for i := range v.NumField() {
		f := v.Type().Field(i)
		earlierWarnings := w.count
		switch name := jsonName(f); {
		case f.Anonymous:
			w.decodeMembers(members, field, v.Field(i))
		case name != "" && members[name] != nil:
			w.decodeField(members[name], strictjson.Join(field, name), v.Field(i))
			damaged[name] = w.count > earlierWarnings
		}
	}

	// Workloads that muster does not manage block a factory reset, so an incomplete list of them must not
	// replace the stored list.
	if h, isHardware := v.Addr().Interface().(*api.Hardware); isHardware && damaged["foreign"] {
		h.ForeignScanned = false
	}
	// With incomplete contents, a disk would look emptier than it is. Remove its identity, so that no setup
	// can use it.
	if d, isDisk := v.Addr().Interface().(*api.Disk); isDisk && damaged["contents"] {
		d.Serial, d.WWN, d.KnownAs = "", "", ""
		w.add(field, "its contents are unknown, so the disk cannot be used")
	}
}

// jsonName returns the name of a struct field in JSON, or "" if it has none.
func jsonName(f reflect.StructField) string {
	name, _, _ := strings.Cut(f.Tag.Get("json"), ",")
	return strings.TrimPrefix(name, "-")
}

func describeType(t reflect.Type) string {
	switch t.Kind() {
	case reflect.String:
		return "a string"
	case reflect.Bool:
		return "true or false"
	case reflect.Slice:
		return "a list"
	case reflect.Struct, reflect.Map, reflect.Pointer:
		return "an object"
	}
	return "an integer in range"
}

// Limits above which a number is absurd. They also keep sums and unit conversions from
// overflowing.
const (
	maxSizeBytes = 1 << 52 // 4 PiB
	maxSizeMiB   = maxSizeBytes >> 20
	maxThreads   = 1 << 16
)

// numberLimit returns the largest plausible value of the field at a path.
func numberLimit(field string) int64 {
	switch {
	case strings.HasSuffix(field, "_mib"):
		return maxSizeMiB
	case strings.HasSuffix(field, "cores"), strings.HasSuffix(field, "threads"):
		return maxThreads
	}
	return maxSizeBytes
}

// cleanValue makes every string in v printable and short, and zeroes implausible numbers.
// It walks v by reflection, so that a new field of a report needs no code here. field is the path of v,
// for warnings.
func (w *warnings) cleanValue(field string, v reflect.Value) {
	switch v.Kind() {
	case reflect.String:
		if clean, problem := cleanText(v.String()); problem != "" {
			v.SetString(clean)
			w.add(field, "%s", problem)
		}
	case reflect.Int, reflect.Int64:
		if n := v.Int(); n < 0 || n > numberLimit(field) {
			v.SetZero()
			w.add(field, "%d is not a plausible value; it was ignored", n)
		}
	case reflect.Pointer:
		w.cleanValue(field, v.Elem())
	case reflect.Slice:
		for i := range v.Len() {
			w.cleanValue(fmt.Sprintf("%s[%d]", field, i), v.Index(i))
		}
	case reflect.Map:
		keys := v.MapKeys()
		slices.SortFunc(keys, func(a, b reflect.Value) int { return strings.Compare(a.String(), b.String()) })
		for _, key := range keys {
			// A map's value cannot be changed in place, so clean a copy, and store it if it needed repair.
			element := reflect.New(v.Type().Elem()).Elem()
			element.Set(v.MapIndex(key))
			earlierWarnings := w.count
			w.cleanValue(strictjson.Join(field, key.String()), element)
			if w.count > earlierWarnings {
				v.SetMapIndex(key, element)
			}
		}
	case reflect.Struct:
		for i := range v.NumField() {
			if f := v.Type().Field(i); f.Anonymous {
				w.cleanValue(field, v.Field(i))
			} else if name := jsonName(f); name != "" {
				w.cleanValue(strictjson.Join(field, name), v.Field(i))
			}
		}
	}
}

// dropInvalid returns a copy of list without its invalid elements, and adds a warning to w for each of
// those. For an invalid element, the function check returns the name of the field at fault and what is
// wrong with it. The argument field is the JSON path of the list.
func dropInvalid[T any](w *warnings, field string, list []T, check func(T) (name, problem string)) []T {
	kept := list[:0:0]
	for i, e := range list {
		if name, problem := check(e); problem != "" {
			w.add(fmt.Sprintf("%s[%d].%s", field, i, name), "%s", problem)
			continue
		}
		kept = append(kept, e)
	}
	return kept
}

func checkDiskPath(d api.Disk) (name, problem string) {
	if d.Path == "" {
		return "path", "is missing; the disk was ignored"
	}
	return "", ""
}

func checkNICAddress(n api.NIC) (name, problem string) {
	if _, err := api.ParseMAC(n.MAC); err != nil {
		return "mac", err.Error() + "; the NIC was ignored"
	}
	return "", ""
}

// CleanDisks returns a list of disks from any source with its bad values repaired or
// removed, and a warning for each. It modifies ds, and fails only if a size limit is
// exceeded. The messages in which a machine lists its disks all go through it, so that a disk looks the
// same in each.
func CleanDisks(field string, ds []api.Disk) ([]api.Disk, []api.InventoryWarning, error) {
	var w warnings
	ds, err := w.cleanDisks(field, ds)
	return ds, w.list, err
}

func (w *warnings) cleanDisks(field string, ds []api.Disk) ([]api.Disk, error) {
	if err := checkDiskLimits(ds); err != nil {
		return nil, err
	}
	w.cleanValue(field, reflect.ValueOf(ds))
	return dropInvalid(w, field, ds, checkDiskPath), nil
}

func checkDiskLimits(ds []api.Disk) error {
	if len(ds) > maxDisks {
		return fmt.Errorf("%d disks exceed the limit of %d per machine", len(ds), maxDisks)
	}
	for i, d := range ds {
		if len(d.Contents) > maxContents || len(d.Paths) > maxContents {
			return fmt.Errorf("disk %d (%.40q) must have at most %d contents and paths", i, d.Path, maxContents)
		}
	}
	return nil
}

// CleanHardware is like CleanDisks for a hardware report. It adds the warnings to h.
func CleanHardware(h *api.Hardware) error {
	if err := checkHardwareLimits(*h); err != nil {
		return err
	}
	var w warnings
	// BIOS settings have their own rules, so hide them from cleanValue.
	settings := CleanSettings(h.Settings)
	h.Settings = nil
	w.cleanValue("", reflect.ValueOf(h))
	h.Settings = settings
	h.NICs = dropInvalid(&w, "nics", h.NICs, checkNICAddress)
	h.Disks = dropInvalid(&w, "disks", h.Disks, func(d api.HardwareDisk) (string, string) { return checkDiskPath(d.Disk) })
	h.Warnings = MergeWarnings(h.Warnings, w.list)
	return nil
}

func checkHardwareLimits(h api.Hardware) error {
	modules := max(len(h.CPUs), len(h.DIMMs))
	if modules > MaxModules || len(h.NICs) > maxNICs || len(h.Foreign) > maxDisks {
		return fmt.Errorf("too many parts: the limits are %d each of processors, memory modules and NICs, and %d workloads",
			MaxModules, maxDisks)
	}
	if len(h.PCI) > MaxPCIDevices {
		return fmt.Errorf("too many PCI devices: the limit is %d", MaxPCIDevices)
	}
	if len(h.WithoutDriver) > MaxControllers {
		return fmt.Errorf("too many controllers without a driver: the limit is %d", MaxControllers)
	}
	disks := make([]api.Disk, len(h.Disks))
	for i, d := range h.Disks {
		disks[i] = d.Disk
	}
	return checkDiskLimits(disks)
}
