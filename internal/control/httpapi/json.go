package httpapi

import (
	"cmp"
	"errors"
	"fmt"
	"strings"

	"muster.internal/api"
	"muster.internal/api/strictjson"
	"muster.internal/internal/control/ratelimit"
	"muster.internal/internal/domain/inventory"
)

// fieldMarker delimits the name of a JSON field in the text of a decoding error. The HTTP framework, huma,
// keeps only the text of such an error, and reports its location as "body". So markedError puts
// the field's name into the text, between two fieldMarkers, and splitMark takes it out again.
const fieldMarker = "\x1f"

func markedError(field, format string, args ...any) error {
	return errors.New(fieldMarker + field + fieldMarker + fmt.Sprintf(format, args...))
}

func splitMark(s string) (field, msg string, ok bool) {
	parts := strings.SplitN(s, fieldMarker, 3)
	if len(parts) != 3 || parts[0] != "" {
		return "", "", false
	}
	return parts[1], parts[2], true
}

// sysinfoField is the JSON field in which a machine describes its hardware. The API neither checks that
// field nor validates it against a schema, because one odd value must not keep a machine from enrolling.
// Package inventory turns such values into warnings.
const sysinfoField = "sysinfo"

// unmarshalStrict decodes JSON and rejects input that encoding/json accepts: NUL in a
// string (which databases reject), duplicate keys (which parsers resolve differently)
// and invalid UTF-8. huma calls it twice per request: into an any, which it validates
// against the schema, and then into the request's type. In that second call, a machine's report of
// its hardware is decoded leniently: a bad value becomes a warning instead of an error.
func unmarshalStrict(data []byte, v any) (err error) {
	switch v := v.(type) {
	case *any:
		o := strictjson.Options{
			MaxDepth:  ratelimit.MaxDepth,
			MaxValues: ratelimit.MaxValues,
			RefuseNUL: true,
			Unchecked: sysinfoField,
		}
		*v, err = o.Parse(data)
		if e, ok := errors.AsType[*strictjson.Error](err); ok && e.Flaw == strictjson.Syntax && e.Field == sysinfoField {
			// A machine's description may contain raw control characters. Try again with them escaped.
			*v, err = o.Parse(inventory.EscapeControls(data))
		}
		return describeDecodeError(err)
	case *api.Hardware:
		v.Warnings, err = inventory.DecodeReport(data, "", v)
		return err
	case *api.RefreshRequest:
		v.Warnings, err = inventory.DecodeReport(data, "", v)
		return err
	case *api.Survey:
		warnings, err := inventory.DecodeReport(data, "", v)
		v.Warnings = append(v.Warnings, warnings...)
		return err
	case *api.RegisterRequest, *api.EnrollRequest, *api.Announcement:
		data = inventory.EscapeControls(data)
	case *ownedRequest:
		return v.decode(data)
	}
	return describeDecodeError(strictjson.Options{IgnoreUnknown: true, Unchecked: sysinfoField}.Unmarshal(data, v))
}

// describeDecodeError turns a *strictjson.Error into an error for the client. Unless the JSON is malformed,
// it uses markedError to name the field at fault. It returns other errors unchanged.
func describeDecodeError(err error) error {
	switch e, ok := errors.AsType[*strictjson.Error](err); {
	case !ok:
		return err
	case e.Flaw == strictjson.Syntax, e.Flaw == strictjson.TrailingData:
		return fmt.Errorf("is not valid JSON: %s (at byte %d)", e.Message, e.Offset+1)
	default:
		return markedError(strings.ReplaceAll(cmp.Or(e.Field, "body"), "\x00", `\0`), "%s", e.Message)
	}
}
