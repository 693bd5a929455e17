package httpapi

import (
	"context"
	"encoding/json"
	"time"

	"github.com/danielgtaylor/huma/v2"

	"muster.internal/api"
)

// LogRange holds the parameters that both log routes have. It is exported only because huma ignores
// embedded types that are not.
type LogRange struct {
	ID     string    `path:"id" maxLength:"64"`
	Since  time.Time `query:"since" doc:"Omit lines from before this time, by the node's clock"`
	Tail   int       `query:"tail" minimum:"-1" maximum:"10000" doc:"Number of past lines; 100 by default, and -1 for none"`
	Follow bool      `query:"follow" doc:"Continue with new lines"`
}

// Resolve validates Since.
func (r *LogRange) Resolve(huma.Context) []error {
	if !isEncodable(r.Since) {
		return []error{&huma.ErrorDetail{Location: "query.since", Message: timeRule}}
	}
	return nil
}

type nodeLogQuery struct {
	LogRange
	Unit         string `query:"unit" maxLength:"255" doc:"Return only the lines of this systemd unit"`
	Container    string `query:"container" maxLength:"128" doc:"Return this container's log instead of the journal"`
	PreviousBoot bool   `query:"previous_boot" doc:"Return the journal of the boot before the current one"`
}

func bindNodeLogs(a *API, o *api.Operation) {
	handleStream(a, o, func(_ context.Context, s Session, in *nodeLogQuery) (func(huma.Context), error) {
		return a.streamLogs(s.NodeLogs, in.ID, api.LogQuery{
			Unit:         in.Unit,
			Container:    in.Container,
			Since:        in.Since,
			Tail:         in.Tail,
			Follow:       in.Follow,
			PreviousBoot: in.PreviousBoot,
		}), nil
	})
}

func bindPlacementLogs(a *API, o *api.Operation) {
	handleStream(a, o, func(_ context.Context, s Session, in *LogRange) (func(huma.Context), error) {
		return a.streamLogs(s.PlacementLogs, in.ID, api.LogQuery{Since: in.Since, Tail: in.Tail, Follow: in.Follow}), nil
	})
}

// streamLogs returns a handler that calls the function read for the node or placement with the given
// ID, and sends each batch of log lines as a server-sent event.
func (a *API) streamLogs(
	read func(context.Context, string, api.LogQuery, func(api.LogBatch) error) error,
	id string,
	q api.LogQuery,
) func(huma.Context) {
	return func(hc huma.Context) {
		a.serveSSE(hc, "request the log again", func(ctx context.Context, o *sseWriter) error {
			err := read(ctx, id, q, func(b api.LogBatch) error {
				data, err := json.Marshal(b)
				if err != nil {
					return err
				}
				return o.write("event: lines\ndata: %s\n\n", data)
			})
			if err != nil {
				return err
			}
			return o.write("event: complete\ndata: {}\n\n")
		})
	}
}
