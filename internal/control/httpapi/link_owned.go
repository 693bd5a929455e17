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

// An entryDecoder reads at most ownedEntryLimit more bytes for each value that it decodes.
type entryDecoder struct {
	*json.Decoder
	input io.LimitedReader
}

func (d *entryDecoder) decode(v any) error {
	err := d.Decode(v)
	if err == nil {
		d.input.N = ownedEntryLimit
	}
	return err
}

// decode reads an ownedList, and holds only one decoded entry at a time.
func (o *ownedRequest) decode(data []byte) error {
	d := &entryDecoder{input: io.LimitedReader{R: bytes.NewReader(data), N: ownedEntryLimit}}
	d.Decoder = json.NewDecoder(&d.input)
	switch err := o.decodeObject(d, len(data)+emptyEntrySize*bytes.Count(data, []byte("{"))); {
	case err == nil:
		return nil
	case strings.HasPrefix(err.Error(), fieldMarker):
		return err
	case d.input.N == 0:
		return markedError("owned", "has an entry of more than %d bytes", ownedEntryLimit)
	case !json.Valid(data): // its error has the position in the whole document
		return describeDecodeError(json.Unmarshal(data, new(struct{})))
	default:
		return describeDecodeError(err)
	}
}

func (o *ownedRequest) decodeObject(d *entryDecoder, size int) error {
	if start, _ := d.Token(); start != json.Delim('{') {
		return errNotJSON
	}
	o.list = "[]"
	for seen := false; d.More(); {
		key, err := d.Token()
		if name, _ := key.(string); strings.EqualFold(name, "owned") {
			if seen { // each list would allocate room for the whole body
				return markedError("owned", "appears more than once")
			}
			seen, err = true, o.decodeList(d, size)
		} else if err == nil {
			err = d.decode(new(json.RawMessage)) // from a newer agent
		}
		if err != nil {
			return err
		}
	}
	if _, err := d.Token(); err != nil {
		return err
	}
	if _, err := d.Token(); err != io.EOF || d.input.N == 0 {
		return errNotJSON
	}
	return nil
}

func (o *ownedRequest) decodeList(d *entryDecoder, size int) error {
	switch start, err := d.Token(); {
	case err != nil || start == nil:
		return err
	case start != json.Delim('['):
		return markedError("owned", "must be a list")
	}
	var list strings.Builder
	list.Grow(min(size, api.MirrorBodyLimit))
	list.WriteByte('[')
	entry := new(resource.Owned)
	for o.count = 0; d.More(); o.count++ {
		*entry = resource.Owned{}
		if err := d.decode(entry); err != nil {
			if wrongType, ok := errors.AsType[*json.UnmarshalTypeError](err); ok {
				wrongType.Field = strings.TrimSuffix("owned."+wrongType.Field, ".")
			}
			return err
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
		if o.count > 0 {
			list.WriteByte(',')
		}
		list.Write(text)
	}
	list.WriteByte(']')
	o.list = list.String()
	_, err := d.Token()
	return err
}
