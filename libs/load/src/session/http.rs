//! A connection of HTTP/1.1.

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, header};
use http_body_util::{BodyExt as _, Full};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;

use super::http_api::HttpApi;
use super::{Disconnected, Payload, Setup, Verdict};
use crate::Operation;

pub(super) struct Connection {
    sender: http1::SendRequest<Full<Bytes>>,
    api: HttpApi,
    /// Those that every request has.
    headers: HeaderMap,
}

impl Connection {
    pub(super) async fn open(
        setup: &Setup,
        address: &str,
        api: HttpApi,
    ) -> Result<Connection, Disconnected> {
        let mut headers = HeaderMap::new();
        headers.insert(header::HOST, address.try_into()?);
        if let Some(token) = &setup.load.token {
            headers.insert(header::AUTHORIZATION, format!("Bearer {token}").try_into()?);
        }
        let stream = setup.runtime.network().connect(address).await?;
        let (sender, driver) = http1::handshake(TokioIo::new(stream)).await?;
        // The request that is under way gets the error.
        drop(setup.scope.spawn("connection", async move { drop(driver.await) }));
        Ok(Connection { sender, api, headers })
    }

    pub(super) async fn send(
        &mut self,
        operation: Operation,
        key: u64,
        payload: &Payload,
    ) -> Result<Verdict, Disconnected> {
        let request = self.api.request(operation, key, payload);
        let mut message = http::Request::new(Full::new(request.body));
        *message.method_mut() = request.method;
        *message.uri_mut() = request.path.try_into()?;
        *message.headers_mut() = self.headers.clone();
        if let Some(kind) = request.content_type {
            message.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(kind));
        }
        self.sender.ready().await?;
        let answer = self.sender.send_request(message).await?;
        let status = answer.status();
        let body = answer.into_body().collect().await?.to_bytes();
        Ok(self.api.verdict(operation, status, &body))
    }
}
