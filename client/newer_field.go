package client

import (
	"context"
	"encoding/json"

	"muster.internal/api"
	"muster.internal/api/strictjson"
)

// CheckUnderstood returns an error if the response to the operation read has a field that only a newer
// version knows. into points to a value of the response's type. Decoding drops such a field, so whoever
// writes the whole object back would erase it without noticing.
func (c *Client) CheckUnderstood(ctx context.Context, read *api.Operation, into any) error {
	server, err := c.Version(ctx)
	if err != nil {
		return err
	}
	if server.Version == api.Build {
		return nil
	}
	stored, err := fetch[json.RawMessage](ctx, c, newCall(read))
	if err != nil {
		return err
	}
	for _, flaw := range strictjson.NewReader(stored, strictjson.Options{}).Decode(into) {
		if flaw.Flaw == strictjson.UnknownField {
			return api.Problemf(api.CodeConflict, "the setting %s would be lost, because muster %s does not know it; upgrade muster to %s",
				flaw.Field, api.Build, server.Version)
		}
	}
	return nil
}
