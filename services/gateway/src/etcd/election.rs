//! The Election service.

use plinth_etcd::{
    CampaignRequest, CampaignResponse, Code, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse, Status,
};

use super::{Call, Error, Responses};

pub(super) async fn campaign(_: &Call, _: CampaignRequest) -> Result<CampaignResponse, Error> {
    Err(Status::new(Code::Unimplemented, "campaign").into())
}

pub(super) async fn proclaim(_: &Call, _: ProclaimRequest) -> Result<ProclaimResponse, Error> {
    Err(Status::new(Code::Unimplemented, "proclaim").into())
}

pub(super) async fn leader(_: &Call, _: LeaderRequest) -> Result<LeaderResponse, Error> {
    Err(Status::new(Code::Unimplemented, "leader").into())
}

pub(super) async fn resign(_: &Call, _: ResignRequest) -> Result<ResignResponse, Error> {
    Err(Status::new(Code::Unimplemented, "resign").into())
}

pub(super) async fn observe(_: Call, _: LeaderRequest) -> Result<Responses<LeaderResponse>, Error> {
    Err(Status::new(Code::Unimplemented, "observe").into())
}
