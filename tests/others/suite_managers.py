"""CPython's tests of managers and pools, with `dsm_native.Manager` and `dsm_native.Pool`."""

import multiprocessing
import unittest
import unittest.mock

import ours

import dsm_native as dsm

theirs = ours.theirs("_test_multiprocessing")


def create_pool(*args, **kwargs):
    return dsm.Pool(*args, cluster=ours.cluster, **kwargs)


class Managed(theirs.ManagerMixin):
    @classmethod
    def setUpClass(cls):
        cls.manager = dsm.Manager(ours.cluster)

    @classmethod
    def tearDownClass(cls):
        cls.manager.shutdown()


class PoolTests(theirs._TestPool):
    def test_release_task_refs(self):
        with ours.sleeping_until(theirs, lambda: theirs.CountedObject.n_instances == 0):
            super().test_release_task_refs()


class ContainersTest(theirs._TestContainers, Managed, unittest.TestCase):
    pass


class ManagedPoolTest(PoolTests, Managed, unittest.TestCase):
    pass


class PoolTest(PoolTests, theirs.ProcessesMixin, unittest.TestCase):
    Pool = staticmethod(create_pool)


class TypesTest(theirs.TestSyncManagerTypes):
    manager_class = staticmethod(lambda: dsm.Manager(ours.cluster))


class PoolErrorsTest(theirs._TestPoolWorkerErrors, theirs.ProcessesMixin, unittest.TestCase):
    """Their pool is looked up in `multiprocessing` itself."""

    def setUp(self):
        self.enterContext(unittest.mock.patch.object(multiprocessing, "Pool", create_pool))


class PoolLifetimeTest(theirs._TestPoolWorkerLifetime, PoolErrorsTest):
    pass
