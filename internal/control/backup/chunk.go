package backup

import (
	"bytes"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"unicode/utf8"

	"muster.internal/internal/control/db"
)

type encodedChunk struct {
	Columns []string `json:"columns"`
	Rows    [][]any  `json:"rows"`
}

// A binary value is encoded as {"bytes": BASE64}. Text that is not valid UTF-8 is encoded as
// {"text": BASE64}, because a JSON string would alter it.
const (
	bytesKey = "bytes"
	textKey  = "text"
)

// encodeChunk encodes rows of one table as {"columns": [NAME…], "rows": [[VALUE…]…]}.
func encodeChunk(c db.Chunk) ([]byte, error) {
	e := encodedChunk{Columns: c.Columns}
	for _, row := range c.Rows {
		row = slices.Clone(row)
		for i, v := range row {
			switch v := v.(type) {
			case []byte:
				row[i] = map[string][]byte{bytesKey: v}
			case string:
				if !utf8.ValidString(v) {
					row[i] = map[string][]byte{textKey: []byte(v)}
				}
			}
		}
		e.Rows = append(e.Rows, row)
	}
	return json.Marshal(e)
}

func decodeChunk(table string, text []byte) (c db.Chunk, err error) {
	var e encodedChunk
	d := json.NewDecoder(bytes.NewReader(text))
	d.UseNumber()
	if err := d.Decode(&e); err != nil {
		return c, err
	}
	if len(e.Columns) == 0 {
		return c, errors.New("no columns")
	}
	for _, row := range e.Rows {
		if len(row) != len(e.Columns) {
			return c, fmt.Errorf("a row has %d values for %d columns", len(row), len(e.Columns))
		}
		for i := range row {
			if row[i], err = decodeValue(row[i]); err != nil {
				return c, fmt.Errorf("column %.64q: %w", e.Columns[i], err)
			}
		}
	}
	return db.Chunk{Table: table, Columns: e.Columns, Rows: e.Rows}, nil
}

func decodeValue(v any) (any, error) {
	switch v := v.(type) {
	case nil, bool, string:
		return v, nil
	case json.Number:
		return v.Int64()
	case map[string]any:
		if encoded, ok := v[bytesKey].(string); ok {
			return base64.StdEncoding.DecodeString(encoded)
		}
		if encoded, ok := v[textKey].(string); ok {
			text, err := base64.StdEncoding.DecodeString(encoded)
			return string(text), err
		}
	}
	return nil, errors.New("unknown kind of value")
}
