//! `grpc.health.v1.Health`: SERVING until the node shuts down.

use std::sync::Arc;

use futures_util::stream;
use quorate_pb::v1::control_plane_server::ControlPlaneServer;
use tokio::sync::Semaphore;
use tokio::sync::watch::Receiver;
use tonic::server::NamedService;
use tonic::{Request, Response, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse, health_server};

use crate::WATCHES_MAX;
use crate::error::Error;
use crate::handlers::watch::{ResponseStream, await_shutdown};
use crate::service::Api;

/// The gRPC health service of this process. A health watch ends after it has reported the shutdown,
/// so that the open stream does not delay the shutdown.
pub(super) struct Health {
    shutdown: Receiver<bool>,
    watches: Arc<Semaphore>,
}

impl Health {
    pub(super) fn new(shutdown: Receiver<bool>) -> Self {
        Self { shutdown, watches: Arc::new(Semaphore::new(WATCHES_MAX)) }
    }

    fn serving_status(&self) -> ServingStatus {
        if *self.shutdown.borrow() { ServingStatus::NotServing } else { ServingStatus::Serving }
    }
}

/// Checks whether `service` names the whole process (empty) or the control service.
fn is_known_service(service: &str) -> bool {
    service.is_empty() || service == <ControlPlaneServer<Api> as NamedService>::NAME
}

fn health_response(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status.into() }
}

#[tonic::async_trait]
impl health_server::Health for Health {
    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        if !is_known_service(&request.get_ref().service) {
            return Err(Status::not_found("unknown service"));
        }
        Ok(Response::new(health_response(self.serving_status())))
    }

    type WatchStream = ResponseStream<HealthCheckResponse>;

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let permit = self
            .watches
            .clone()
            .try_acquire_owned()
            .map_err(|_| Error::TooManyWatches { max: WATCHES_MAX })?;
        let first = if is_known_service(&request.get_ref().service) {
            self.serving_status()
        } else {
            ServingStatus::ServiceUnknown
        };
        let shutdown_sent = first == ServingStatus::NotServing;
        let steps = (Some(first), shutdown_sent, self.shutdown.clone(), permit);
        let stream =
            stream::unfold(steps, |(next, shutdown_sent, mut shutdown, permit)| async move {
                match next {
                    Some(status) => {
                        Some((Ok(health_response(status)), (None, shutdown_sent, shutdown, permit)))
                    }
                    None if shutdown_sent => None,
                    None => {
                        await_shutdown(&mut shutdown).await;
                        Some((
                            Ok(health_response(ServingStatus::NotServing)),
                            (None, true, shutdown, permit),
                        ))
                    }
                }
            });
        Ok(Response::new(Box::pin(stream)))
    }
}
