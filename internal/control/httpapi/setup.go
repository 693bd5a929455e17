package httpapi

import (
	"context"
	"time"

	"muster.internal/api"
)

type progressQuery struct {
	UUID    string        `path:"uuid" maxLength:"64"`
	Attempt int64         `query:"attempt" minimum:"0" doc:"Setup attempt; 0 selects the newest"`
	After   int64         `query:"after" minimum:"0" doc:"Return only lines with a higher number"`
	Wait    time.Duration `query:"wait" minimum:"0" maximum:"60" doc:"Seconds to wait for a new line or the end of the setup"`
}

type operationQuery struct {
	ID    string `path:"id" maxLength:"64" doc:"Operation ID from the approval's response"`
	After int64  `query:"after" minimum:"0" doc:"Return only lines with a higher number"`
}

func bindInstallLog(a *API, o *api.Operation) {
	handleJSON(a, o, func(ctx context.Context, s Session, in *progressQuery) (api.InstallLog, error) {
		return s.InstallLog(ctx, api.InstallQuery{ServerUUID: in.UUID, Attempt: in.Attempt, After: in.After, Wait: in.Wait})
	})
}

func bindInstallLogByOperation(a *API, o *api.Operation) {
	handleJSON(a, o, func(ctx context.Context, s Session, in *operationQuery) (api.InstallLog, error) {
		return s.InstallLog(ctx, api.InstallQuery{OperationID: in.ID, After: in.After})
	})
}
