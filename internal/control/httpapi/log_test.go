package httpapi_test

import (
	"context"
	"time"

	"muster.internal/api"
)

func (s session) NodeLogs(_ ctx, id string, q api.LogQuery, f func(api.LogBatch) error) error {
	return s.sendLogs("NodeLogs", id, q, f)
}

func (s session) PlacementLogs(_ ctx, id string, q api.LogQuery, f func(api.LogBatch) error) error {
	return s.sendLogs("PlacementLogs", id, q, f)
}

func (s session) sendLogs(method, id string, q api.LogQuery, f func(api.LogBatch) error) error {
	b, err := fakeResult[api.LogBatch](s.f, method, id, q)
	if err != nil {
		return err
	}
	return f(b)
}

func (s session) LinkLogs(_ ctx, u api.LogUpload) (api.LogReceipt, error) {
	return fakeResult[api.LogReceipt](s.f, "LinkLogs", u)
}

func init() {
	type method func(allServices, context.Context, string, api.LogQuery, func(api.LogBatch) error) error
	logs := func(name string, read method, q api.LogQuery) methodCall {
		return call0(name, "key-full", func(e allServices, c context.Context) (got []api.LogBatch, err error) {
			err = read(e, c, "id", q, func(b api.LogBatch) error {
				got = append(got, b)
				return nil
			})
			return got, err
		})
	}
	since := time.Unix(1_700_000_000, 500).UTC()
	methodCalls = append(methodCalls,
		logs("NodeLogs", allServices.NodeLogs, api.LogQuery{Unit: "0", Container: "c", Since: since, Tail: api.NoLogTail, Follow: true}),
		logs("NodeLogs bare", allServices.NodeLogs, api.LogQuery{}),
		logs("PlacementLogs", allServices.PlacementLogs, api.LogQuery{Since: since, Tail: 5}),
		call1("LinkLogs", "node", allServices.LinkLogs),
	)
}
