package httpapi

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"reflect"
	"strings"

	"github.com/danielgtaylor/huma/v2"

	"muster.internal/api"
	"muster.internal/api/resource"
	"muster.internal/api/strictjson"
	"muster.internal/internal/control/ratelimit"
	messages "muster.internal/internal/domain/admission"
)

// An OwnedJSONService stores and returns the list of resources that an agent manages. Unlike with
// SetLinkOwned and LinkOwned, the list stays encoded as JSON, because decoding it can take twenty times
// as much memory.
type OwnedJSONService interface {
	// SetLinkOwnedJSON takes a []resource.Owned as JSON, and the number of its entries.
	SetLinkOwnedJSON(ctx context.Context, list string, count int) error
	LinkOwnedJSON(ctx context.Context) (json.RawMessage, error)
}

// ownedList describes the body of /v1/link/owned for the OpenAPI document. No value of this type is used.
type ownedList struct {
	Owned []resource.Owned `json:"owned" nullable:"false"`
}

// An ownedRequest is an agent's upload of the list of resources that it manages. It holds the list
// as JSON, which was encoded anew after each entry had been checked.
type ownedRequest struct {
	list  string
	count int
}

// An ownedResponse is encoded like an ownedList, but holds the list as it was stored.
type ownedResponse struct{ list json.RawMessage }

func (ownedRequest) Schema(r huma.Registry) *huma.Schema {
	return r.Schema(reflect.TypeFor[ownedList](), true, "")
}

func (ownedResponse) Schema(r huma.Registry) *huma.Schema { return ownedRequest{}.Schema(r) }

// marshalBody encodes a response. It writes a node's report and the list of an ownedResponse directly, because
// encoding/json would make a copy of those large documents.
func marshalBody(w io.Writer, v any) error {
	if report, ok := v.(api.NodeReport); ok {
		return writeNodeReport(w, report)
	}
	owned, ok := v.(ownedResponse)
	if !ok {
		return huma.DefaultJSONFormat.Marshal(w, v)
	}
	for _, part := range [][]byte{[]byte(`{"owned":`), owned.list, []byte("}\n")} {
		if _, err := w.Write(part); err != nil {
			return err
		}
	}
	return nil
}

// emptyEntrySize is the most bytes by which the JSON of a resource.Owned can grow when it is decoded
// and encoded again, which adds the fields that the sender left out.
const emptyEntrySize = len(`"ref":"","origin":"","since":"0001-01-01T00:00:00Z","generation":0,`)

// maxOwnedFields limits the number of fields in the object around the list. The JSON reader keeps every
// field's name in memory, in order to detect a repeated name.
const maxOwnedFields = 100

// decode reads the JSON of an ownedList into o. To save memory, it decodes one entry at a time.
func (o *ownedRequest) decode(data []byte) error {
	in := strictjson.NewReader(data, strictjson.Options{IgnoreUnknown: true, MaxBytes: ratelimit.OwnedEntryLimit})
	if in.Peek() != '{' {
		return markedError("body", "must be an object")
	}
	o.list = "[]"
	seen, fields := false, 0
	in.Members(func(name string) error {
		fields++
		if fields > maxOwnedFields {
			return markedError("body", "has more than %d fields", maxOwnedFields)
		}
		if !strings.EqualFold(name, "owned") {
			// Skip an unknown field, which a newer agent may send.
			return in.Decode(new(json.RawMessage)).First()
		}
		if seen {
			// The field was repeated with other capitalization, such as "Owned". Refuse that, because
			// each repetition would allocate a buffer as large as the whole body.
			return markedError("owned", strictjson.RepeatedMessage)
		}
		seen = true
		maxEntries := bytes.Count(data, []byte("{"))
		return o.decodeList(in, len(data)+emptyEntrySize*maxEntries)
	})
	if e, ok := errors.AsType[*strictjson.Error](in.Err()); ok && e.Flaw == strictjson.OverLimit {
		return markedError("owned", "has an entry of more than %d bytes", ratelimit.OwnedEntryLimit)
	}
	return describeDecodeError(in.Close())
}

// decodeList checks each entry of the list, and encodes it again into o.list. size is an estimate of the
// resulting text's length in bytes.
func (o *ownedRequest) decodeList(in *strictjson.Reader, size int) error {
	if in.Peek() != '[' {
		return in.Decode(new([]resource.Owned)).First() // accepts null, and describes any other value as an error
	}
	var list strings.Builder
	list.Grow(min(size, api.MirrorBodyLimit))
	list.WriteByte('[')
	entry := new(resource.Owned)
	err := in.Elements(func() error {
		*entry = resource.Owned{}
		if flaws := in.Decode(entry); len(flaws) > 0 {
			return markedError(strictjson.Join(fmt.Sprintf("owned[%d]", o.count), flaws[0].Field), "%s", flaws[0].Message)
		}
		if path, found := findBadTime(reflect.ValueOf(entry)); found {
			return markedError(fmt.Sprintf("owned[%d]%s", o.count, path), timeRule)
		}
		// Apply the size limits only to Ref. The other fields are just sent back to the node, which
		// needs them unchanged.
		if err := messages.Bound(&entry.Ref); err != nil {
			return err
		}
		text, err := json.Marshal(entry)
		if err != nil {
			return err
		}
		if list.Len()+len(text)+len(",]") > api.MirrorBodyLimit {
			return markedError("owned", "exceeds %d bytes once its missing fields are added", api.MirrorBodyLimit)
		}
		if o.count > 0 {
			list.WriteByte(',')
		}
		o.count++
		list.Write(text)
		return nil
	})
	list.WriteByte(']')
	o.list = list.String()
	return err
}
