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

// An OwnedJSONService is SetLinkOwned and LinkOwned for a list that stays encoded. Decoded, a
// list can take twenty times its size.
type OwnedJSONService interface {
	// SetLinkOwnedJSON takes the encoding of a []resource.Owned, and its length.
	SetLinkOwnedJSON(ctx context.Context, list string, count int) error
	LinkOwnedJSON(ctx context.Context) (json.RawMessage, error)
}

// ownedList describes the body of /v1/link/owned. Its field is never filled in.
type ownedList struct {
	Owned []resource.Owned `json:"owned" nullable:"false"`
}

// An ownedRequest is an ownedList whose entries have been checked and encoded again.
type ownedRequest struct {
	list  string
	count int
}

// An ownedResponse is an ownedList around a stored list.
type ownedResponse struct{ list json.RawMessage }

func (ownedRequest) Schema(r huma.Registry) *huma.Schema {
	return r.Schema(reflect.TypeFor[ownedList](), true, "")
}

func (ownedResponse) Schema(r huma.Registry) *huma.Schema { return ownedRequest{}.Schema(r) }

// marshalBody encodes a response. It writes a stored list directly, because encoding/json would copy it.
func marshalBody(w io.Writer, v any) error {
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

// emptyEntrySize is how much an entry can grow when its missing fields are added.
const emptyEntrySize = len(`"ref":"","origin":"","since":"0001-01-01T00:00:00Z","generation":0,`)

// maxOwnedFields bounds the fields of an ownedList. The reader keeps each name, to find a repeated one.
const maxOwnedFields = 100

// decode reads an ownedList, and holds only one decoded entry at a time.
func (o *ownedRequest) decode(data []byte) error {
	in := strictjson.NewReader(data, strictjson.Options{IgnoreUnknown: true, MaxBytes: ratelimit.OwnedEntryLimit})
	if in.Peek() != '{' {
		return markedError("body", "must be an object")
	}
	o.list = "[]"
	seen, fields := false, 0
	in.Members(func(name string) error {
		if fields++; fields > maxOwnedFields {
			return markedError("body", "has more than %d fields", maxOwnedFields)
		}
		if !strings.EqualFold(name, "owned") { // from a newer agent
			return in.Decode(new(json.RawMessage)).First()
		}
		if seen { // each list would allocate room for the whole body
			return markedError("owned", strictjson.RepeatedMessage)
		}
		seen = true
		return o.decodeList(in, len(data)+emptyEntrySize*bytes.Count(data, []byte("{")))
	})
	if e, is := errors.AsType[*strictjson.Error](in.Err()); is && e.Flaw == strictjson.OverLimit {
		return markedError("owned", "has an entry of more than %d bytes", ratelimit.OwnedEntryLimit)
	}
	return describeDecodeError(in.Close())
}

func (o *ownedRequest) decodeList(in *strictjson.Reader, size int) error {
	if in.Peek() != '[' {
		return in.Decode(new([]resource.Owned)).First() // accepts null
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
		if err := messages.Bound(&entry.Ref); err != nil { // the rest only returns to the node, and must be exact
			return err
		}
		text, err := json.Marshal(entry)
		if err != nil {
			return err
		}
		if list.Len()+len(text)+len(",]") > api.MirrorBodyLimit {
			return markedError("owned", "exceeds %d bytes once its missing fields are added", api.MirrorBodyLimit)
		}
		if o.count++; o.count > 1 {
			list.WriteByte(',')
		}
		list.Write(text)
		return nil
	})
	list.WriteByte(']')
	o.list = list.String()
	return err
}
